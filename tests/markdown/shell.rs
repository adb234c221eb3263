//! Finds the commands in a shell script. It reads as much of the shell's syntax as examples need.

/// Words after which a command follows.
const PREFIXES: [&str; 12] = [
    "!", "{", "do", "elif", "else", "exec", "if", "sudo", "then", "time", "until", "while",
];

/// The commands of a script as words, without quotes, comments and redirections, and without `sudo`
/// or `ssh HOST` before them.
pub(crate) fn commands(script: &str) -> Vec<Vec<String>> {
    let mut found = Vec::new();
    for words in split(script) {
        let mut rest = &words[..];
        loop {
            rest = match rest {
                [sudo, option, _user, rest @ ..] if sudo == "sudo" && option == "-u" => rest,
                [shell, option, rest @ ..] if shell.ends_with("sh") && option == "-c" => rest,
                [program, _argument, rest @ ..] if program == "ssh" || program == "timeout" => rest,
                [word, rest @ ..] if PREFIXES.contains(&&**word) || is_assignment(word) => rest,
                _ => break,
            };
        }
        match rest {
            [] => {}
            [script] if script.contains(' ') => found.extend(commands(script)),
            command => found.push(command.to_vec()),
        }
    }
    found
}

fn is_assignment(word: &str) -> bool {
    word.split_once('=')
        .is_some_and(|(name, _)| name.chars().all(|c| c.is_alphanumeric() || c == '_'))
}

/// Splits a script at the operators between commands, and each command into words.
fn split(script: &str) -> Vec<Vec<String>> {
    let script = format!("{}\n", script.replace("\\\n", " "));
    let mut letters = script.chars().peekable();
    let mut commands = Vec::new();
    let mut words = Vec::new();
    let mut word = String::new();
    let mut is_redirected = false;
    while let Some(letter) = letters.next() {
        match letter {
            '\'' | '"' => word.extend(letters.by_ref().take_while(|next| *next != letter)),
            '\\' => word.extend(letters.next()),
            '#' if word.is_empty() => while letters.next_if(|next| *next != '\n').is_some() {},
            ' ' | '<' | '>' | '\n' | ';' | '|' | '&' | '(' | ')' => {
                let is_redirection = matches!(letter, '<' | '>');
                let ended = std::mem::take(&mut word);
                let is_descriptor = is_redirection && ended == "2";
                if !ended.is_empty() && !std::mem::take(&mut is_redirected) && !is_descriptor {
                    words.push(ended);
                }
                if is_redirection {
                    letters.next_if_eq(&'&');
                    is_redirected = true;
                } else if letter != ' ' {
                    commands.push(std::mem::take(&mut words));
                    is_redirected = false;
                }
            }
            _ => word.push(letter),
        }
    }
    commands
}

#[test]
fn commands_are_found_behind_other_programs_and_in_quotes() {
    let script = r#"
        (umask 077; a 1 > file) # it's a comment
        for node in x; do ssh $node sudo b "2 3" - <secret & done
        ssh $1 "timeout 60 sh -c 'until c >/dev/null 2>&1; do d; done'"
        X=1 e \
            --long | f <(g 4)"#;
    let found: Vec<String> = commands(script)
        .iter()
        .map(|words| words.join(","))
        .collect();
    assert_eq!(
        found.join(" "),
        "umask,077 a,1 for,node,in,x b,2 3,- done c d done e,--long f g,4"
    );
}

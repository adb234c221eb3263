//! The syntax of keepalived.conf: statements made of words, with blocks in braces.

use super::variables::Variables;
use crate::input::line::Line;
use crate::input::report::Report;
use crate::input::words::{Format, Word, quote, split_words};

/// More than twice the depth of valid files.
const MAX_DEPTH: usize = 16;

/// Reads all statements. Mistakes are repaired or skipped, and reported.
pub(super) fn read(text: &str, report: &mut Report) -> Vec<Line> {
    let mut parser = Parser {
        open_blocks: vec![Vec::new()],
        skipped_blocks: 0,
    };
    let mut variables = Variables::default();
    for (index, line) in text.lines().enumerate() {
        let line_number = index + 1;
        let line = variables.expand(line).unwrap_or_else(|| {
            report.left_out(
                line_number,
                "the variables of this line contain themselves, or are too long",
            );
            line.to_owned()
        });
        let mut words = Vec::new();
        for mut word in split_words(&line, Format::Keepalived) {
            if word.has_typographic_quotes {
                let text = format!(
                    "{}: replaced the typographic quotes, which keepalived reads as part of the text",
                    quote(std::slice::from_ref(&word))
                );
                report.repaired(line_number, text);
            }
            if word.is_quoted {
                words.push(word);
                continue;
            }
            // Real files contain `}vrrp_instance` and `name{`.
            let braces = word.text.len() - word.text.trim_start_matches('}').len();
            for _ in word.text.drain(..braces) {
                parser.add_statement(line_number, &mut words);
                parser.close_block(line_number, report);
            }
            let opens = word.text.ends_with('{') && !word.text.ends_with("${");
            let closes = !opens && word.text.ends_with('}') && !word.text.contains('{');
            if opens || closes {
                word.text.pop();
            }
            if word.text.ends_with(';') {
                word.text.pop();
                report.repaired(
                    line_number,
                    "removed a semicolon, which keepalived reads as part of the text",
                );
            }
            if !word.text.is_empty() {
                words.push(word);
            }
            if opens {
                parser.add_statement(line_number, &mut words);
                parser.open_block(line_number, report);
            } else if closes {
                parser.add_statement(line_number, &mut words);
                parser.close_block(line_number, report);
            }
        }
        parser.add_statement(line_number, &mut words);
    }
    parser.finish(report)
}

struct Parser {
    /// The statements of all open blocks. The first entry is the file itself.
    open_blocks: Vec<Vec<Line>>,
    /// How many open blocks are skipped because they are nested too deeply.
    skipped_blocks: usize,
}

impl Parser {
    /// Adds a statement if there are any `words`, and empties them.
    fn add_statement(&mut self, number: usize, words: &mut Vec<Word>) {
        if !words.is_empty() && self.skipped_blocks == 0 {
            self.current_block().push(Line {
                number,
                words: std::mem::take(words),
                ..Line::default()
            });
        }
        words.clear();
    }

    fn open_block(&mut self, line: usize, report: &mut Report) {
        if self.skipped_blocks > 0 || self.open_blocks.len() > MAX_DEPTH {
            self.skipped_blocks += 1;
            report.left_out(line, "this block is nested too deeply");
            return;
        }
        // A brace on its own line belongs to the statement before it, if there is one without a
        // block.
        if self
            .current_block()
            .last()
            .is_none_or(|statement| statement.block.is_some())
        {
            let brace = Word {
                text: "{".into(),
                is_quoted: false,
                has_typographic_quotes: false,
            };
            self.current_block().push(Line {
                number: line,
                words: vec![brace],
                ..Line::default()
            });
        }
        self.open_blocks.push(Vec::new());
    }

    fn close_block(&mut self, line: usize, report: &mut Report) {
        if self.skipped_blocks > 0 {
            self.skipped_blocks -= 1;
            return;
        }
        if self.open_blocks.len() == 1 {
            report.repaired(line, "ignored a closing brace without an opening one");
            return;
        }
        let block = self.open_blocks.pop();
        if let Some(statement) = self.current_block().last_mut() {
            statement.block = block;
        }
    }

    fn finish(mut self, report: &mut Report) -> Vec<Line> {
        self.skipped_blocks = 0;
        while self.open_blocks.len() > 1 {
            let parent = &self.open_blocks[self.open_blocks.len() - 2];
            let line = parent.last().map_or(0, |statement| statement.number);
            report.repaired(
                line,
                "added the missing closing brace of this block at the end of the file",
            );
            self.close_block(line, report);
        }
        self.open_blocks.remove(0)
    }

    fn current_block(&mut self) -> &mut Vec<Line> {
        self.open_blocks
            .last_mut()
            .expect("the first entry is never removed")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The statements, and the number of remarks.
    fn parse(text: &str) -> (Vec<Line>, usize) {
        let mut report = Report::default();
        let statements = read(text, &mut report);
        (statements, report.lines.len())
    }

    /// `keyword@line[children]` for each statement.
    fn outline(statements: &[Line]) -> String {
        let outline_one = |s: &Line| match &s.block {
            Some(block) => format!("{}@{}[{}]", s.keyword(), s.number, outline(block)),
            None => format!("{}@{}", s.keyword(), s.number),
        };
        statements
            .iter()
            .map(outline_one)
            .collect::<Vec<_>>()
            .join(" ")
    }

    #[test]
    fn braces_may_be_on_any_line() {
        let (statements, remarks) =
            parse("a b {\n  c d\n  e { f }\n}\ng\n{\n h\n}\ni { j\n}l m{ n } o p;");
        assert_eq!(
            outline(&statements),
            "a@1[c@2 e@3[f@3]] g@5[h@7] i@9[j@9] l@10[n@10] o@10"
        );
        assert_eq!(remarks, 1);
    }

    #[test]
    fn missing_and_surplus_braces_are_repaired_and_reported() {
        let (statements, remarks) = parse("a {\n b {\n c\n");
        assert_eq!(outline(&statements), "a@1[b@2[c@3]]");
        assert_eq!(remarks, 2);
        assert_eq!(parse("}\n}\na").1, 2);
    }

    #[test]
    fn ten_thousand_open_blocks_are_no_problem() {
        assert!(!parse(&"x {\n".repeat(10_000)).0.is_empty());
    }
}

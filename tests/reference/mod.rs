//! The generators of the reference pages in `config/guide`.

pub(crate) mod bounds;
pub(crate) mod options;

use std::path::Path;
use std::{env, fs};

/// Compares the generated part `name` of a page. With `CHINTHE_UPDATE_SNAPSHOTS`, writes it instead.
pub(crate) fn assert_generated(page: &str, name: &str, expected: &str) {
    let path = Path::new("config/guide").join(page);
    let text = fs::read_to_string(&path).expect("the page exists");
    let begin = format!("<!-- {name}: generated");
    let end = format!("<!-- end of {name} -->");
    let start = text.find(&begin).expect("the part has a begin");
    let start = start + text[start..].find('\n').expect("the comment ends") + 1;
    let stop = text.find(&end).expect("the part has an end");
    let new = format!(
        "{}\n{}\n\n{}",
        &text[..start],
        expected.trim(),
        &text[stop..]
    );
    if env::var_os("CHINTHE_UPDATE_SNAPSHOTS").is_some() {
        fs::write(path, new).expect("the page is writable");
    } else {
        assert!(
            new == text,
            "the {name} in {} are out of date\n\
             hint: CHINTHE_UPDATE_SNAPSHOTS=1 cargo test --test documentation",
            path.display()
        );
    }
}

/// The number with a comma between its thousands.
fn grouped(number: usize) -> String {
    if number < 1000 {
        number.to_string()
    } else {
        format!("{},{:03}", grouped(number / 1000), number % 1000)
    }
}

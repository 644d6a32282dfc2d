//! The conventions of CONTRIBUTING.md that clippy has no lint for hold in `src`.

use anyhow::{Result, ensure};
use proc_macro2::{Delimiter, TokenStream, TokenTree};

use super::source::{is, tokens};
use crate::support::{file, rust_files};

#[test]
fn values_have_names_and_an_assignment_has_one_value() -> Result<()> {
    let shipped = file("src");
    let mut findings = Vec::new();
    for path in rust_files()? {
        let Ok(name) = path.strip_prefix(&shipped) else { continue };
        for violation in violations(tokens(&path)?) {
            findings.push(format!("src/{}: {violation}", name.display()));
        }
    }
    ensure!(findings.is_empty(), "{}", findings.join("\n"));
    Ok(())
}

#[test]
fn only_a_tuple_that_is_built_to_be_taken_apart_is_a_violation() {
    let count = |code: &str| violations(code.parse().unwrap()).len();
    assert_eq!(count("{ let (a, b) = (1, 2); (a, b) = (b, a); keys.map(|it| 0); }"), 3);
    assert_eq!(count("let (a, b) = split(c); (a, b) == (c, d); let e: (u8, u8) = (1, 2);"), 0);
}

fn violations(stream: TokenStream) -> Vec<String> {
    let tokens = Vec::from_iter(stream);
    let mut found = Vec::new();
    for (position, token) in tokens.iter().enumerate() {
        if is(token, "it") {
            found.push("a value is called `it`; say what it is".to_owned());
        }
        if let [pattern, sign, values, ..] = &tokens[position..]
            && is_tuple(pattern)
            && is(sign, "=")
            && is_tuple(values)
            && !is_type(&tokens[..position])
        {
            found.push(format!(
                "`{pattern} = …` assigns several values; write a statement for each"
            ));
        }
        if let TokenTree::Group(group) = token {
            found.extend(violations(group.stream()));
        }
    }
    found
}

/// Whether the token after `before` is the type of a declaration, as in `const PAIR: (u8, u8) = (1, 2)`.
fn is_type(before: &[TokenTree]) -> bool {
    before.last().is_some_and(|token| is(token, ":"))
}

fn is_tuple(token: &TokenTree) -> bool {
    let TokenTree::Group(group) = token else { return false };
    group.delimiter() == Delimiter::Parenthesis
        && group.stream().into_iter().any(|item| is(&item, ","))
}

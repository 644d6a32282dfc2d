//! Tells the language of a script.

use std::path::Path;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Language {
    Python,
    /// TypeScript, too, which has the same tools.
    JavaScript,
    Shell,
    Go,
}

impl Language {
    pub(super) fn of_extension(file: &str) -> Option<Self> {
        match Path::new(file).extension()?.to_str()? {
            "py" | "pyi" => Some(Self::Python),
            "js" | "mjs" | "cjs" | "jsx" | "ts" | "mts" | "cts" | "tsx" => Some(Self::JavaScript),
            "sh" | "bash" => Some(Self::Shell),
            "go" => Some(Self::Go),
            _ => None,
        }
    }

    /// The language of the interpreter that the first line of a file's `content` names.
    pub(super) fn of_shebang(content: &str) -> Option<Self> {
        let line = content.lines().next()?.strip_prefix("#!")?;
        line.split(['/', ' ', '\t']).find_map(|word| {
            match word.trim_end_matches(|last: char| last.is_ascii_digit() || last == '.') {
                "python" => Some(Self::Python),
                "node" | "nodejs" => Some(Self::JavaScript),
                "sh" | "bash" | "dash" | "ksh" => Some(Self::Shell),
                _ => None,
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_without_an_extension_has_the_language_of_its_interpreter() {
        for (content, language) in [
            ("#!/bin/sh -e\n", Some(Language::Shell)),
            ("#!/usr/bin/env -S bash -eu\n", Some(Language::Shell)),
            ("#! /usr/bin/python3.11\n", Some(Language::Python)),
            ("#!/usr/bin/env node\n", Some(Language::JavaScript)),
            ("#![no_std]\n", None),
            ("Run this:\n#!/bin/sh\n", None),
        ] {
            assert_eq!(Language::of_shebang(content), language, "{content}");
        }
    }
}

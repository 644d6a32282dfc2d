//! The task `scripts`, which lints the files in Python, JavaScript, TypeScript, shell and Go, and
//! checks the types of those outside a folder `tests`.
//!
//! It checks every file that `exempt.txt` does not list. So it needs no history to tell which files
//! are new, and a tool runs only if there is a file for it.

mod language;
mod tools;

use std::{collections::BTreeMap, fs, path::Path};

use anyhow::{Context, Result, ensure};

use self::language::Language;
use crate::{
    not_run::NotRun,
    shell::{LINTERS, Run as _, command, root},
};

pub(crate) fn run() -> Result<NotRun> {
    let lines = include_str!("exempt.txt").lines();
    let exempt: Vec<_> = lines.filter(|line| !line.starts_with('#')).collect();
    check(root(), &exempt)?;
    Ok(Vec::new())
}

fn check(checkout: &Path, exempt: &[&str]) -> Result<()> {
    // Otherwise, a new file of the same name would inherit the exemption.
    for file in exempt {
        let exists = checkout.join(file).is_file();
        ensure!(exists, "{file} is gone; remove it from {LINTERS}/exempt.txt");
    }

    let files = text_files(checkout)?;
    let mut scripts = BTreeMap::<_, Vec<_>>::new();
    for file in files.split_terminator('\0').filter(|file| !exempt.contains(file)) {
        if let Some(language) = language_of(checkout, file)? {
            scripts.entry(language).or_default().push(file);
        }
    }

    let mut failures = Vec::new();
    for (language, files) in scripts {
        if let Err(error) = tools::check(checkout, language, &files) {
            failures.push(format!("{error:#}"));
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("; "));
    Ok(())
}

/// The text files that git does not ignore, each ended by a zero. Unlike `git ls-files`, this also
/// works in a copy without a repository.
fn text_files(checkout: &Path) -> Result<String> {
    let mut grep = command("git grep --no-index --exclude-standard -I -l -z -e");
    grep.arg("").current_dir(checkout).read()
}

fn language_of(checkout: &Path, file: &str) -> Result<Option<Language>> {
    let content = fs::read(checkout.join(file)).with_context(|| format!("cannot read {file}"))?;
    let of_shebang = || Language::of_shebang(&String::from_utf8_lossy(&content));
    Ok(Language::of_extension(file).or_else(of_shebang))
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNQUOTED: &str = "#!/bin/sh\nrm $1\n";
    const MISTYPED_PYTHON: &str = "#!/usr/bin/env python3\nCOUNT: int = 'one'\n";
    const MISTYPED_TYPESCRIPT: &str = "export const count: number = 'one';\n";
    const MISTYPED_JAVASCRIPT: &str = "export const count = Math.abs('one');\n";
    const GO_MOD: (&str, &str) = ("module/go.mod", "module example.org/x\n\ngo 1.22\n");

    fn check_files(files: &[(&str, &str)], exempt: &[&str]) -> Result<()> {
        let checkout = tempfile::tempdir()?;
        for (file, content) in files {
            let path = checkout.path().join(file);
            fs::create_dir_all(path.with_file_name(""))?;
            fs::write(path, content)?;
        }
        check(&checkout.path().canonicalize()?, exempt)
    }

    fn go_printing(verb: &str) -> String {
        format!("package main\n\nimport \"fmt\"\n\nfunc main() {{ fmt.Printf(\"{verb}\", 1) }}\n")
    }

    #[test]
    #[ignore = "needs the linters of `cargo xtask setup`"]
    fn each_tool_refuses_a_bad_file() {
        for (file, content, error) in [
            ("tests/unused.py", "import os\n", "`ruff check"),
            ("mistyped", MISTYPED_PYTHON, "`mypy "),
            ("tests/unused.mjs", "const unused = 1;\n", "eslint --max-warnings"),
            ("tests/any.ts", "export let anything: any;\n", "eslint --max-warnings"),
            ("mistyped.ts", MISTYPED_TYPESCRIPT, "TS2322"),
            ("mistyped.mjs", MISTYPED_JAVASCRIPT, "TS2345"),
            ("tool", "#!/usr/bin/env node\n", "rename tool to tool.mjs"),
            (".hidden/unquoted", UNQUOTED, "`shellcheck "),
            ("alone.go", &go_printing("%s"), "`go vet"),
            ("module/main.go", &go_printing("%s"), "`go vet"),
        ] {
            let found = check_files(&[(file, content), GO_MOD], &[]).expect_err(file).to_string();
            assert!(found.contains(error), "{file}: {found}");
        }
    }

    #[test]
    #[ignore = "needs the linters of `cargo xtask setup`"]
    fn good_exempt_and_ignored_files_pass_and_tests_need_no_types() {
        let files = [
            ("good.py", "COUNT: int = 1\n"),
            ("good.ts", "export const count: number = 1;\n"),
            ("good.mjs", "export { count } from './exempt.mjs';\n"),
            ("good.sh", "#!/bin/sh\nrm \"$1\"\n"),
            ("alone.go", &go_printing("%d")),
            ("module/main.go", &go_printing("%d")),
            GO_MOD,
            ("tests/mistyped.py", MISTYPED_PYTHON),
            ("tests/mistyped.ts", MISTYPED_TYPESCRIPT),
            ("exempt.mjs", MISTYPED_JAVASCRIPT),
            ("exempt.sh", UNQUOTED),
            (".gitignore", "/ignored.sh\n"),
            ("ignored.sh", UNQUOTED),
        ];
        check_files(&files, &["exempt.mjs", "exempt.sh"]).unwrap();
    }

    #[test]
    fn the_exemption_of_a_removed_file_must_go() {
        let error = check_files(&[], &["removed.sh"]).unwrap_err();
        assert!(error.to_string().contains("removed.sh is gone"), "{error}");
    }
}

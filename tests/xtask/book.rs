//! The task `book`, which builds the documents into a book with mdBook, and checks their links with
//! lychee.
//!
//! The pages are written to be read in the repository, so they link to files outside `docs`: the
//! guides of the bindings, configurations in `deploy`, and source code. mdBook renders or copies
//! only what is in its source folder. So that folder is a copy of the whole repository, and the
//! same relative links work in both places.

use std::{fs, path::Path};

use anyhow::{Context, Result};

use crate::{
    not_run::NotRun,
    shell::{Run as _, command, require_all, root, target_dir},
};

pub(crate) fn run() -> Result<NotRun> {
    require_all(&["mdbook", "mdbook-mermaid", "lychee"])?;
    let draft = tempfile::tempdir()?;
    let sources = draft.path().join("src");
    copy_repository(&sources)?;
    fs::write(sources.join("SUMMARY.md"), summary()?)?;
    for file in ["book.toml", "book.css", "mermaid-init.js"] {
        fs::copy(root().join("docs").join(file), draft.path().join(file))?;
    }
    // This adds the library that draws the diagrams, so that the book needs no network.
    command("mdbook-mermaid install").arg(draft.path()).env("RUST_LOG", "warn").run()?;
    let book = target_dir().join("book");
    command("mdbook build").arg(draft.path()).arg("--dest-dir").arg(&book).run()?;

    fs::write(sources.join("named-in-code.md"), pages_named_in_code()?)?;
    check_links(&sources, "**/*.md")?;
    // A page that the table of contents lacks is not rendered, which only this second check
    // notices.
    check_links(&book, "docs/**/*.html")?;
    println!("open {}", book.join("index.html").display());
    Ok(Vec::new())
}

/// Copies the files that git does not ignore, with the changes that are not committed yet.
fn copy_repository(to: &Path) -> Result<()> {
    let files = command("git ls-files --cached --others --exclude-standard").read()?;
    for file in files.lines().filter(|file| root().join(file).is_file()) {
        let copy = to.join(file);
        fs::create_dir_all(copy.parent().context("a file has no folder")?)?;
        fs::copy(root().join(file), copy).with_context(|| format!("cannot copy {file}"))?;
    }
    Ok(())
}

/// The table of contents in mdBook's format, with paths from the root of the repository.
fn summary() -> Result<String> {
    let mut summary = "[Oncekey](README.md)\n[Contents](docs/README.md)\n".to_owned();
    for line in fs::read_to_string(root().join("docs/README.md"))?.lines() {
        if let Some(part) = line.strip_prefix("## ") {
            summary += &format!("\n# {part}\n\n");
        } else if is_entry(line) {
            summary += &line.replace("](", "](docs/").replace("](docs/../", "](");
            summary += "\n";
        }
    }
    // The last entry is the list of decisions, and they are its children.
    let decisions = fs::read_to_string(root().join("docs/adr/README.md"))?;
    for line in decisions.lines().filter(|line| is_entry(line)) {
        summary += &format!("  {}\n", line.replace("](", "](docs/adr/"));
    }
    Ok(summary)
}

fn is_entry(line: &str) -> bool {
    line.trim_start().starts_with("- [")
}

/// Markdown with a link to each page and section that an error message, a comment or a
/// configuration names.
fn pages_named_in_code() -> Result<String> {
    let mentions = command("git grep -IhoE docs/[a-z0-9/-]+[.]md(#[a-z0-9-]+)?").read()?;
    Ok(mentions.lines().map(|page| format!("- [page]({page})\n")).collect())
}

/// Checks that the files and sections exist to which the `pages` in `folder` link. Links to the web
/// are not checked.
fn check_links(folder: &Path, pages: &str) -> Result<()> {
    command("lychee --offline --include-fragments --no-progress")
        .arg(pages)
        .current_dir(folder)
        .run()
}

//! Reads the steps of a procedure from its page.

use std::{
    collections::{BTreeMap, VecDeque},
    fs,
};

use anyhow::{Context, Result, ensure};

use crate::support::file;

pub(super) fn read(page: &str) -> Result<String> {
    Ok(fs::read_to_string(file(&format!("docs/operate/{page}")))?)
}

/// The steps that a test has yet to take.
#[derive(Debug)]
pub(super) struct Steps {
    blocks: VecDeque<String>,
    /// The files in each sentence of the form "Copy … to".
    copies: VecDeque<Vec<String>>,
}

impl Steps {
    /// The steps in the sections of `page` whose titles begin with a number.
    pub(super) fn numbered(page: &str) -> Result<Self> {
        let text = read(page)?;
        let is_numbered = |section: &&str| section.starts_with(char::is_numeric);
        let (numbered, others): (Vec<_>, Vec<_>) = text.split("\n## ").partition(is_numbered);
        ensure!(!others.concat().contains("```sh"), "{page} has commands outside its steps");
        Ok(Self::parse(&numbered.concat()))
    }

    /// The steps under the heading `title` of `page`.
    pub(super) fn under(page: &str, title: &str) -> Result<Self> {
        let text = read(page)?;
        let mut sections = text.split("\n#").map(|section| section.trim_start_matches(['#', ' ']));
        let section = sections.find_map(|section| section.strip_prefix(title));
        Ok(Self::parse(section.with_context(|| format!("{page} has no heading {title:?}"))?))
    }

    pub(super) fn of_procedure(title: &str) -> Result<Self> {
        let procedure = procedures()?.remove(title);
        procedure.with_context(|| format!("no procedure has the title {title:?}"))
    }

    fn parse(text: &str) -> Self {
        let blocks = enclosed(text, "```").filter_map(|block| block.split_once('\n'));
        let lists = text.split("Copy ").skip(1).filter_map(|rest| rest.split_once(" to "));
        let files = |list| enclosed(list, "`").map(str::to_owned).collect();
        Self {
            blocks: blocks.map(|(_language, code)| code.to_owned()).collect(),
            copies: lists.map(|(list, _)| files(list)).collect(),
        }
    }

    /// Takes the next code block.
    pub(super) fn block(&mut self) -> Result<String> {
        self.blocks.pop_front().context("the page lacks a code block")
    }

    /// Takes the next list of files to copy.
    pub(super) fn files(&mut self) -> Result<Vec<String>> {
        self.copies.pop_front().context("the page lacks a list of files to copy")
    }

    pub(super) fn finish(self) -> Result<()> {
        ensure!(self.blocks.is_empty() && self.copies.is_empty(), "the test skips {self:?}");
        Ok(())
    }
}

/// The sections about recovery and leaked secrets that have commands, by title.
pub(super) fn procedures() -> Result<BTreeMap<String, Steps>> {
    let mut procedures = BTreeMap::new();
    let pages = read("recovery.md")? + &read("leaks.md")?;
    for section in pages.split("\n##").filter(|section| section.contains("```sh")) {
        let (title, body) = section.split_once('\n').context("a section is empty")?;
        procedures.insert(title.trim_start_matches(['#', ' ']).to_owned(), Steps::parse(body));
    }
    Ok(procedures)
}

/// The parts of `text` that stand between a pair of `mark`s.
pub(super) fn enclosed<'a>(text: &'a str, mark: &'a str) -> impl Iterator<Item = &'a str> {
    text.split(mark).skip(1).step_by(2)
}

/// The contents of a `node.toml`: the values, by `section.key`.
#[derive(Clone, Default)]
pub(super) struct Settings(BTreeMap<String, String>);

impl Settings {
    /// Applies a block of TOML. It has the values for the node at `position` 0, and lists those
    /// for the following nodes in comments.
    pub(super) fn apply(&mut self, block: &str, position: usize) -> Result<()> {
        let mut section = "";
        for line in block.lines().map(str::trim).filter(|line| !line.is_empty()) {
            let Some((key, mut value)) = line.split_once(" = ") else {
                section = line.trim_matches(['[', ']']);
                continue;
            };
            if let Some((first, others)) = value.split_once(" # ") {
                let mut values = [first.trim()].into_iter().chain(others.split(", "));
                value = values.nth(position).with_context(|| format!("{key} lacks a value"))?;
            }
            self.0.insert(format!("{section}.{key}"), value.to_owned());
        }
        Ok(())
    }

    /// The files that the settings name, apart from those for TLS.
    pub(super) fn other_files(&self) -> Vec<String> {
        let files = self.0.iter().filter(|(key, _)| key.ends_with("_file"));
        files.map(|(_, name)| name.trim_matches('"').to_owned()).collect()
    }

    pub(super) fn to_toml(&self) -> String {
        let lines = self.0.iter().map(|(key, value)| format!("{key} = {value}"));
        Vec::from_iter(lines).join("\n")
    }
}

//! Finds the shell commands of a page, and the output that it shows for them.

use std::fs;

use anyhow::{Context, Result, ensure};

use crate::support::file;

/// Begins the comment that exempts the next block from the tests.
pub(super) const NOT_RUN: &str = "<!-- not run by a test: ";

/// A block of shell commands.
pub(super) struct Example {
    /// The file and the line.
    pub(super) place: String,
    pub(super) script: String,
    /// The `text` block that follows with no prose in between.
    output: Option<String>,
}

impl Example {
    /// Fails unless `printed` contains the output that the page shows, in which `…` stands for any
    /// text.
    pub(super) fn check_output(&self, printed: &str) -> Result<()> {
        let Some(output) = &self.output else { return Ok(()) };
        let mut rest = printed;
        for piece in output.trim_end().split('…') {
            rest = text_after(rest, piece).with_context(|| {
                format!("{} shows\n{output}but the commands printed\n{printed}", self.place)
            })?;
        }
        Ok(())
    }
}

/// What follows the first `piece` in `text`. A JSON number at its end must end there, too, so that
/// `"count": 1` does not match `"count": 10`.
fn text_after<'a>(text: &'a str, piece: &str) -> Option<&'a str> {
    let is_digit = |character: char| character.is_ascii_digit();
    let before_number = piece.trim_end_matches(is_digit);
    let ends_with_number = before_number != piece && before_number.trim_end().ends_with("\":");

    let mut rests = text.match_indices(piece).map(|(at, _)| &text[at + piece.len()..]);
    rests.find(|rest| !(ends_with_number && rest.starts_with(is_digit)))
}

/// The examples that a test has yet to run.
pub(super) struct Page {
    pub(super) examples: Vec<Example>,
}

impl Page {
    pub(super) fn read(path: &str) -> Result<Self> {
        let markdown = fs::read_to_string(file(path)).with_context(|| format!("no page {path}"))?;
        let mut examples: Vec<Example> = Vec::new();
        let mut lines = markdown.lines().zip(1..).filter(|(line, _)| !line.trim().is_empty());
        let mut previous_line = "";
        let mut follows_example = false;
        while let Some((line, number)) = lines.next() {
            let line = line.trim();
            let mut is_example = false;
            if let Some(language) = line.strip_prefix("```") {
                let mut code = String::new();
                for (line, _) in lines.by_ref().take_while(|(line, _)| line.trim() != "```") {
                    code += line;
                    code += "\n";
                }
                is_example = language == "sh" && !previous_line.starts_with(NOT_RUN);
                if is_example {
                    let place = format!("{path}:{number}");
                    examples.push(Example { place, script: code, output: None });
                } else if language == "text" && follows_example {
                    examples.last_mut().context("no example")?.output = Some(code);
                }
            }
            follows_example = is_example;
            previous_line = line;
        }
        Ok(Self { examples })
    }

    /// Reads several pages as one.
    pub(super) fn read_all(paths: &[&str]) -> Result<Self> {
        let mut examples = Vec::new();
        for path in paths {
            examples.extend(Self::read(path)?.examples);
        }
        Ok(Self { examples })
    }

    /// Lets the output have more fields in its JSON objects than the page shows, as that of a later
    /// version may.
    pub(super) fn allow_new_fields(&mut self) {
        for output in self.examples.iter_mut().filter_map(|example| example.output.as_mut()) {
            let after_fields = output.replace('}', "…}").replace('\n', "…\n");
            *output = after_fields.replace('{', "{…").replace(',', ",…");
        }
    }

    /// Removes the first example that contains `words`, and returns it.
    pub(super) fn take(&mut self, words: &str) -> Result<Example> {
        let index = self.examples.iter().position(|example| example.script.contains(words));
        Ok(self.examples.remove(index.with_context(|| format!("no example has {words:?}"))?))
    }

    /// Like [`take`](Self::take), for the commands alone.
    pub(super) fn script(&mut self, words: &str) -> Result<String> {
        Ok(self.take(words)?.script)
    }

    /// Fails if an example was not taken.
    pub(super) fn finish(self) -> Result<()> {
        let left: Vec<_> = self.examples.iter().map(|example| &example.place).collect();
        ensure!(left.is_empty(), "the test does not run the commands at {left:?}");
        Ok(())
    }
}

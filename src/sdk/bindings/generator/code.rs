//! Edits a generated file. An edit fails if the text that it looks for is missing.

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};

pub(crate) struct Code(String);

impl Code {
    pub(crate) fn edit(file: &Path, edit: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let failure = || format!("cannot adapt {}", file.display());
        let mut code = Self(fs::read_to_string(file).with_context(failure)?);
        edit(&mut code).with_context(failure)?;
        fs::write(file, code.0).with_context(failure)
    }

    pub(crate) fn replace(&mut self, old: &str, new: &str) -> Result<()> {
        self.find(0, old)?;
        self.0 = self.0.replace(old, new);
        Ok(())
    }

    /// Replaces only the first `old` that follows `anchor`.
    pub(crate) fn replace_after(&mut self, anchor: &str, old: &str, new: &str) -> Result<()> {
        let start = self.find(self.find(0, anchor)?, old)?;
        self.0.replace_range(start..start + old.len(), new);
        Ok(())
    }

    /// Replaces each line for which `edit` returns a replacement.
    pub(crate) fn map_lines(
        &mut self,
        description: &str,
        edit: impl Fn(&str) -> Option<String>,
    ) -> Result<()> {
        ensure!(
            self.0.lines().any(|line| edit(line).is_some()),
            "UniFFI no longer generates {description}"
        );

        self.0 = self
            .0
            .lines()
            .map(|line| edit(line).unwrap_or_else(|| line.to_owned()) + "\n")
            .collect();
        Ok(())
    }

    pub(crate) fn append(&mut self, text: &str) {
        self.0.push_str(text);
    }

    /// Turns `add_device` into `addDevice` in the comments, whose lines begin with a star.
    pub(crate) fn camel_case_comments(&mut self) -> Result<()> {
        self.map_lines("comments", |line| {
            line.trim_start().strip_prefix("* ")?;
            let parts = line.split('`').enumerate().map(|(index, part)| {
                let is_code = index % 2 == 1;
                if is_code && part.contains('_') {
                    heck::AsLowerCamelCase(part).to_string()
                } else {
                    part.to_owned()
                }
            });
            Some(Vec::from_iter(parts).join("`"))
        })
    }

    fn find(&self, from: usize, text: &str) -> Result<usize> {
        let found = self.0[from..].find(text).map(|offset| from + offset);
        found.with_context(|| format!("UniFFI no longer generates {text:?}"))
    }
}

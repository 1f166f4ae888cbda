//! Reads the files that variables name. Errors name the variable and the file, never the contents.

use std::fmt::Display;
use std::fs::File;
use std::io::Read;
use std::path::PathBuf;

use super::invalid;
use crate::error::{Error, Result};
use crate::util::text::without_byte_order_mark;

const MAX_FILE_LEN: usize = 4 << 20;

/// A variable and the file that it names.
pub(super) struct Input {
    pub(super) name: &'static str,
    pub(super) path: PathBuf,
}

impl Input {
    /// Reads a password, without the blank lines around it. Its own spaces may be part of it.
    pub(super) fn password(&self) -> Result<String> {
        // A pipe would be empty, or block, the second time.
        if !self.path.metadata().map_err(|e| self.error(e))?.is_file() {
            return Err(
                self.error("must be a regular file, because it is read for each connection")
            );
        }
        let contents = self.read()?;
        let contents = without_byte_order_mark(&contents).map_err(|e| self.error(e))?;
        let text = str::from_utf8(contents).map_err(|_| self.error("not valid UTF-8"))?;
        match trim_blank_lines(text) {
            "" => Err(self.error("the file is empty")),
            password => Ok(password.to_owned()),
        }
    }

    pub(super) fn read(&self) -> Result<Vec<u8>> {
        let file = File::open(&self.path).map_err(|e| self.error(e))?;
        let mut contents = Vec::new();
        file.take(MAX_FILE_LEN as u64 + 1)
            .read_to_end(&mut contents)
            .map_err(|e| self.error(e))?;
        if contents.len() > MAX_FILE_LEN {
            return Err(self.error("the file is too large"));
        }
        Ok(contents)
    }

    pub(super) fn error(&self, problem: impl Display) -> Error {
        let Self { name, path } = self;
        let text = path.to_string_lossy();
        if text.contains("-----BEGIN") || text.contains('\n') {
            return invalid(name, "expected the name of a file, not its contents");
        }
        invalid(name, format!("{path:?}: {problem}"))
    }
}

fn trim_blank_lines(text: &str) -> &str {
    const LINE_ENDINGS: [char; 2] = ['\r', '\n'];
    let (before, rest) = text.split_at(text.len() - text.trim_start().len());
    if rest.is_empty() {
        return rest;
    }
    let start = before.rfind(LINE_ENDINGS).map_or(0, |at| at + 1);
    let last = text.trim_end().len();
    let end = text[last..].find(LINE_ENDINGS);
    &text[start..end.map_or(text.len(), |at| last + at)]
}

#[cfg(test)]
mod tests {
    #[test]
    fn contents_in_place_of_a_name_are_not_printed() {
        let path = "-----BEGIN PRIVATE KEY-----\ns3cret".into();
        let error = super::Input { name: "KEY", path }.read().unwrap_err();
        assert!(!format!("{error:?}").contains("s3cret"));
    }
}

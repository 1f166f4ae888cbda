//! Reads the files that variables name. Errors name the variable and the file, never the contents.

use std::fmt::Display;
use std::fs::File;
use std::io::Read;
use std::path::PathBuf;

use super::invalid;
use crate::error::{Error, Result};

const MAX_FILE_LEN: usize = 4 << 20;

/// A variable and the file that it names.
pub(super) struct Input {
    pub(super) name: &'static str,
    pub(super) path: PathBuf,
}

impl Input {
    /// Reads a password, without its trailing newline.
    pub(super) fn password(&self) -> Result<String> {
        // A pipe would be empty, or block, the second time.
        if !self.path.metadata().map_err(|e| self.error(e))?.is_file() {
            return Err(
                self.error("must be a regular file, because it is read for each connection")
            );
        }
        let text = String::from_utf8(self.read()?).map_err(|_| self.error("not valid UTF-8"))?;
        match text.trim_end_matches(['\r', '\n']) {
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

#[cfg(test)]
mod tests {
    #[test]
    fn contents_in_place_of_a_name_are_not_printed() {
        let path = "-----BEGIN PRIVATE KEY-----\ns3cret".into();
        let error = super::Input { name: "KEY", path }.read().unwrap_err();
        assert!(!format!("{error:?}").contains("s3cret"));
    }
}

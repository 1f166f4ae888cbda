//! Builds the workers under `target/tmp/peers`, with pinned library versions.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use crate::page;
use crate::protocol::Result;

pub(crate) const BASELINE_VARIABLE: &str = "LEASEHOLD_BASELINE";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Toolchain {
    /// This executable.
    Leasehold,
    /// Another build of this executable, named by [`BASELINE_VARIABLE`].
    Baseline,
    Rust,
    Go,
    Java,
    Python,
    Node,
}

impl Toolchain {
    /// Builds the worker and returns the versions of its libraries and runtime.
    pub(crate) fn build(self) -> Result<String> {
        eprintln!("preparing the {self:?} worker");
        let out = self.out_dir();
        fs::create_dir_all(&out)?;
        // The scripts install into $OUT and print one version per line.
        let script = match self {
            Self::Leasehold => return page::version(),
            Self::Baseline => {
                r##"test -x "$LEASEHOLD_BASELINE"; echo Baseline: "${LEASEHOLD_BASELINE##*/}""##
            }
            Self::Rust => {
                r#"cd rust
                cargo build --quiet --release --locked --target-dir "$OUT"
                cargo tree --depth 1 --prefix none | grep -E '^(rlock|rslock|tokio) '"#
            }
            Self::Go => {
                r#"cd go
                go build -buildvcs=false -o "$OUT/worker" .
                grep -oE '(redsync/v4|go-redis/v9|rueidis) v.*' go.mod
                go env GOVERSION"#
            }
            Self::Java => {
                r#"rm -rf "$OUT/dependency"
                mvn -q -B -f java/pom.xml -Dout="$OUT" compile dependency:copy-dependencies >&2
                basename "$OUT"/dependency/redisson-* .jar
                java --version | head -n 1"#
            }
            Self::Python => {
                r#"[ -x "$OUT/bin/pip" ] || python3 -m venv "$OUT"
                "$OUT/bin/python" -m pip install --quiet -r python/requirements.txt >&2
                sed 's/==/ /' python/requirements.txt
                "$OUT/bin/python" --version"#
            }
            Self::Node => {
                r#"cp node/*.js* "$OUT"
                cd "$OUT"
                npm ci --no-audit --no-fund >&2
                node --version"#
            }
        };
        let output = Command::new("sh")
            .args(["-ec", script])
            .current_dir(source_dir())
            .env("OUT", out)
            .output()?;
        if !output.status.success() {
            let stderr = String::from_utf8_lossy(&output.stderr);
            return Err(format!("failed to build the {self:?} worker:\n{stderr}").into());
        }
        Ok(String::from_utf8(output.stdout)?.trim().replace('\n', ", "))
    }

    /// Returns the command that starts the worker.
    pub(crate) fn command(self) -> Result<Command> {
        let out = self.out_dir();
        let (program, args): (PathBuf, &[&str]) = match self {
            Self::Leasehold => (env::current_exe()?, &["--worker"]),
            Self::Baseline => (env::var(BASELINE_VARIABLE)?.into(), &["--worker"]),
            Self::Rust => (out.join("release/rslock-worker"), &[]),
            Self::Go => (out.join("worker"), &[]),
            Self::Java => ("java".into(), &["-cp", "classes:dependency/*", "Worker"]),
            Self::Python => (
                out.join("bin/python"),
                &[concat!(
                    env!("CARGO_MANIFEST_DIR"),
                    "/peers/python/worker.py"
                )],
            ),
            Self::Node => ("node".into(), &["worker.js"]),
        };
        let mut command = Command::new(program);
        command.args(args).current_dir(out);
        Ok(command)
    }

    pub(crate) fn language(self) -> &'static str {
        match self {
            Self::Leasehold | Self::Baseline | Self::Rust => "Rust",
            Self::Go => "Go",
            Self::Java => "Java",
            Self::Python => "Python",
            Self::Node => "JavaScript",
        }
    }

    fn out_dir(self) -> PathBuf {
        Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("peers/{self:?}").to_lowercase())
    }
}

pub(crate) fn source_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("peers")
}

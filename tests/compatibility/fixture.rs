//! Programs of either version, and the servers that they share.

use std::io::{self, BufRead, BufReader, PipeReader, PipeWriter, Write};
use std::path::PathBuf;
use std::process::{self, Command};

use test_support::prelude::*;

use crate::peer;

/// The kinds of lock that [`peer`] knows, apart from `any`.
pub(crate) const KINDS: [&str; 8] = [
    "mutex",
    "fair",
    "reentrant",
    "set",
    "read",
    "write",
    "permits",
    "job",
];

/// The kinds of lock that Redlock supports.
pub(crate) const MUTEXES: &[&str] = KINDS.split_at(4).0;

/// Returns a kind of lock that cannot be held together with `kind`.
pub(crate) fn conflicting(kind: &str) -> &str {
    if kind == "read" { "write" } else { kind }
}

/// Returns a path in the old version's source tree, whose programs are in `bin`.
pub(crate) fn old_path(path: &str) -> PathBuf {
    let root = std::env::var_os("LEASEHOLD_OLD_VERSION");
    PathBuf::from(root.expect("run these tests with `.ci/run compatibility`")).join(path)
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Version {
    Old,
    New,
}

impl Version {
    pub(crate) fn other(self) -> Self {
        match self {
            Self::Old => Self::New,
            Self::New => Self::Old,
        }
    }
}

/// A running [`peer`]. The old version is a child process, and the new one is a thread.
pub(crate) struct Peer {
    commands: PipeWriter,
    replies: BufReader<PipeReader>,
    child: Option<process::Child>,
}

impl Peer {
    pub(crate) fn start(version: Version, spec: &str) -> Self {
        let (input, commands) = io::pipe().unwrap();
        let (replies, output) = io::pipe().unwrap();
        let child = match version {
            Version::Old => {
                let mut command = Command::new(old_path("bin/peer"));
                command.arg(spec).stdin(input).stdout(output);
                Some(command.spawn().unwrap())
            }
            Version::New => {
                let spec = spec.to_owned();
                thread::spawn(move || peer::serve(&spec, BufReader::new(input), output));
                None
            }
        };
        Self {
            commands,
            replies: BufReader::new(replies),
            child,
        }
    }

    pub(crate) fn send(&mut self, command: &str) {
        writeln!(self.commands, "{command}").unwrap();
    }

    #[track_caller]
    pub(crate) fn receive(&mut self) -> String {
        let reply = (&mut self.replies).lines().next();
        reply.expect("the peer has exited").unwrap()
    }

    #[track_caller]
    pub(crate) fn ask(&mut self, command: &str) -> String {
        self.send(command);
        self.receive()
    }

    /// Runs a command that must succeed.
    #[track_caller]
    pub(crate) fn run(&mut self, command: &str) {
        assert_eq!(self.ask(command), "ok", "{command}");
    }

    #[track_caller]
    pub(crate) fn token(&mut self) -> u64 {
        self.ask("token").parse().unwrap()
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Servers, and the argument of [`peer::connect`] that leads to them.
pub(crate) struct Deployment {
    pub(crate) spec: String,
    pub(crate) nodes: Vec<Server>,
    pub(crate) kinds: &'static [&'static str],
}

impl Deployment {
    pub(crate) fn standalone() -> Self {
        Self::with_server(Server::start().unwrap())
    }

    pub(crate) fn with_server(server: Server) -> Self {
        Self {
            spec: server.url(),
            nodes: vec![server],
            kinds: &KINDS,
        }
    }

    pub(crate) fn redlock() -> Self {
        let nodes: Vec<_> = (0..3).map(|_| Server::start().unwrap()).collect();
        let urls: Vec<_> = nodes.iter().map(|node| node.url()).collect();
        let spec = format!("redlock {}", urls.join(" "));
        peer::connect(&spec).end_quarantine().unwrap();
        Self {
            spec,
            nodes,
            kinds: MUTEXES,
        }
    }

    /// Starts a peer of the given version, and one of the other.
    pub(crate) fn peers(&self, first: Version) -> [Peer; 2] {
        [first, first.other()].map(|version| Peer::start(version, &self.spec))
    }
}

#[track_caller]
pub(crate) fn assert_contains(text: &str, expected: &str) {
    assert!(text.contains(expected), "no {expected:?} in: {text}");
}

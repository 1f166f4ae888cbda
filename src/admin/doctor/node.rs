//! Queries one node, and collects the findings about it. The other files add the checks.

use std::collections::HashMap;
use std::time::Duration;

use redis::{FromRedisValue, InfoDict};

use super::finding::{Finding, Severity};
use crate::admin::query;
use crate::backend::Backend;
use crate::error::{ErrorKind, Remedy, Result};
use crate::raw::ClientHandle;
use crate::transport::Node;
use crate::util::text::escape;

pub(super) struct NodeChecks<'a> {
    pub(super) backend: &'a Backend,
    pub(super) node: &'a Node,
    /// What the findings call the node.
    name: String,
    /// The client's default TTL.
    pub(super) ttl: Duration,
    pub(super) findings: Vec<Finding>,
}

impl<'a> NodeChecks<'a> {
    pub(super) fn new(client: &'a ClientHandle, node: &'a Node) -> Self {
        Self {
            backend: &client.backend,
            node,
            name: node.address().to_string(),
            ttl: client.settings.defaults.lease.ttl(),
            findings: Vec::new(),
        }
    }

    pub(super) fn for_replica(client: &'a ClientHandle, node: &'a Node) -> Self {
        Self {
            name: format!("the replica {}", node.address()),
            ..Self::new(client, node)
        }
    }

    /// Reports a missing ACL permission for `command`, and then returns `None`.
    pub(super) fn query_if_allowed<T: FromRedisValue>(
        &mut self,
        command: &[&str],
    ) -> Result<Option<T>> {
        match query(self.backend, self.node, command) {
            Ok(reply) => Ok(Some(reply)),
            Err(error) if error.kind() == ErrorKind::Unsupported => {
                let permission = command.join("|").to_lowercase();
                self.report(
                    Severity::Advisory,
                    &format!("does not let this user call {}", command.join(" ")),
                    &format!("grant +{permission} to enable the remaining checks"),
                );
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Reports a user who may not call `INFO`, and then returns `None`.
    pub(super) fn query_info(&mut self) -> Result<Option<InfoDict>> {
        match query(self.backend, self.node, &["INFO"]) {
            Err(error) if error.kind() == ErrorKind::Unsupported => {
                self.report(
                    Severity::Unsafe,
                    "does not let this user call INFO, so eviction or a failover can go unnoticed",
                    "grant +info, which the remaining checks need too",
                );
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    /// Returns a numeric setting, if `CONFIG` is available. Managed services disable it.
    pub(super) fn setting(&self, name: &str) -> Option<u64> {
        let reply = query(self.backend, self.node, &["CONFIG", "GET", name]);
        let mut settings: HashMap<String, u64> = reply.ok()?;
        settings.remove(name)
    }

    pub(super) fn report(&mut self, severity: Severity, problem: &str, remedy: &str) {
        self.findings.push(self.finding(severity, problem, remedy));
    }

    /// Reports an unsafe setting whose remedy the CLI words differently.
    pub(super) fn suggest(&mut self, recommends: Remedy, problem: &str, remedy: &str) {
        self.findings.push(Finding {
            recommends: Some(recommends),
            ..self.finding(Severity::Unsafe, problem, remedy)
        });
    }

    fn finding(&self, severity: Severity, problem: &str, remedy: &str) -> Finding {
        Finding {
            severity,
            message: escape(format!("{} {problem}", self.name)),
            remedy: remedy.to_owned(),
            recommends: None,
        }
    }
}

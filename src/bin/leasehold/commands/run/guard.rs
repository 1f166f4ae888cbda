//! One guard for whatever a run acquires.

use leasehold::__private::{Admission, Skip, begin};
use leasehold::{
    Client, FencingToken, JobRun, Lease, Predecessor, Result, RwLockReadGuard, SemaphorePermit,
};

use super::exit::Exit;
use crate::args::plan::{Mode, Plan};
use crate::locks::exclusive::{self, ExclusiveGuard};
use crate::locks::policy::WaitPolicy;

pub(super) enum Guard {
    Exclusive(ExclusiveGuard),
    Shared(RwLockReadGuard),
    Permit(SemaphorePermit),
    Job(JobRun),
}

impl Guard {
    /// Acquires what `plan` asks for, unless that is a job that is already done.
    pub(super) fn acquire(
        client: &Client,
        plan: &Plan,
        wait: WaitPolicy,
    ) -> Result<Admission<Self, Skip>> {
        let options = plan.hold.options();
        let guard = match &plan.mode {
            Mode::Exclusive => {
                Self::Exclusive(exclusive::acquire(client, plan.name, plan.hold, wait)?)
            }
            Mode::Any(names) => {
                Self::Exclusive(exclusive::acquire_any(client, names, plan.hold, wait)?)
            }
            Mode::Shared => {
                let rw_lock = client.rw_lock(plan.name).with_options(options);
                Self::Shared(rw_lock.read_with(wait)?)
            }
            Mode::Permits(permits) => {
                let semaphore = client.semaphore(plan.name, *permits).with_options(options);
                Self::Permit(semaphore.acquire_with(wait)?)
            }
            Mode::Job(once) => {
                let job = once.job(client).with_options(options);
                match begin(&job, wait.into(), once.force)? {
                    Admission::Granted(run) => Self::Job(run),
                    Admission::Done(skip) => return Ok(Admission::Done(skip)),
                }
            }
        };
        Ok(Admission::Granted(guard))
    }

    /// Returns the leases that the command depends on. There is at least one.
    pub(super) fn leases(&self) -> Vec<&Lease> {
        match self {
            Self::Exclusive(guard) => guard.leases(),
            Self::Shared(guard) => vec![guard.lease()],
            Self::Permit(permit) => vec![permit.lease()],
            Self::Job(run) => vec![run.lease()],
        }
    }

    /// Returns the lease that was acquired first.
    pub(super) fn lease(&self) -> &Lease {
        self.leases()[0]
    }

    pub(super) fn fencing_token(&self) -> FencingToken {
        match self {
            Self::Exclusive(guard) => guard.fencing_token(),
            _ => self.lease().fencing_token(),
        }
    }

    pub(super) fn predecessor(&self) -> &Predecessor {
        match self {
            Self::Exclusive(guard) => guard.predecessor(),
            _ => self.lease().predecessor(),
        }
    }

    /// Releases the lock after the command has exited. A `once` job is completed, unless there is a
    /// `failure` to record.
    pub(super) fn finish(self, failure: Option<&Exit>) -> Result<()> {
        match self {
            Self::Exclusive(guard) => guard.unlock(),
            Self::Shared(guard) => guard.unlock(),
            Self::Permit(permit) => permit.release(),
            Self::Job(run) => match failure {
                None => run.complete(),
                Some(exit) => leasehold::__private::fail(run, &exit.reason, exit.has_done_work),
            },
        }
    }

    /// Releases a lock under which no command ran. This starts no cooldown and preserves the record
    /// of a crashed predecessor.
    pub(super) fn rollback(self) {
        let _ = match self {
            Self::Exclusive(guard) => guard.release_unused(),
            Self::Shared(guard) => guard.release_unused(),
            Self::Permit(permit) => permit.release_unused(),
            Self::Job(run) => run.release_unused(),
        };
    }
}

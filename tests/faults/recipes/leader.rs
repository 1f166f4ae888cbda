use leasehold::crossbeam_channel::select;
use leasehold::{CancellationToken, Client, ErrorKind, LockOptions, Result, Wait};
use std::time::Duration;

fn lead(client: &Client, term: Duration, stop: &CancellationToken, work: impl Fn()) -> Result<()> {
    let options = LockOptions::new().fixed_lease(term);
    let election = client.mutex("leader").with_options(options);
    loop {
        let guard = match election.lock_with(Wait::forever().cancelled_by(stop)) {
            Err(error) if error.kind() == ErrorKind::Cancelled => return Ok(()),
            result => result?,
        };
        while guard.lease().extend(term).is_ok() {
            work();
            select! {
                recv(stop.cancelled()) -> _ => return guard.unlock(),
                recv(guard.lease().ended()) -> _ => eprintln!("no longer the leader"),
                default(term / 4) => {}
            }
        }
    }
}

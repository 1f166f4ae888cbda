//! The threads of one client queue locally for a `Mutex`, and only their head waits on the server.

use std::collections::BTreeMap;
use std::thread::JoinHandle;

use leasehold::{MutexGuard, Result};

use crate::helpers::*;

/// A client whose threads wait for a mutex that another client holds. Each thread is named after a
/// letter, and the letters are in the order of the calls.
struct Backlog {
    server: ProxiedServer,
    client: Client,
    rival: MutexGuard,
    calls: BTreeMap<char, Call>,
}

struct Call {
    token: CancellationToken,
    thread: JoinHandle<Result<FencingToken>>,
}

impl Backlog {
    fn new(handoff_window: Duration) -> Backlog {
        let server = ProxiedServer::start();
        let client = client_with_long_timeouts(server.builder().local_handoff(handoff_window));
        let rival = Client::builder().url(server.server.url()).label("rival");
        let rival = client_with_long_timeouts(rival).mutex("job");
        Backlog {
            server,
            client,
            rival: rival.lock().unwrap(),
            calls: BTreeMap::new(),
        }
    }

    /// Returns once the server has refused `a`, and the threads `followers` wait behind it.
    fn behind_a(followers: &str, handoff_window: Duration) -> Backlog {
        let mut backlog = Backlog::new(handoff_window);
        backlog.spawn('a', Wait::default());
        assert_eq!(backlog.head(), 'a');
        backlog.enqueue(followers);
        backlog
    }

    fn enqueue(&mut self, followers: &str) {
        for (ahead, name) in followers.chars().enumerate() {
            self.spawn(name, Wait::default());
            eventually("the thread is queued", || queued(&self.client) > ahead);
        }
    }

    fn spawn(&mut self, name: char, wait: Wait) {
        let token = CancellationToken::new();
        let wait = wait.cancelled_by(&token);
        let mutex = self.client.mutex("job");
        let lock = move || Ok(mutex.lock_with(wait)?.fencing_token());
        let builder = thread::Builder::new().name(name.into());
        let thread = builder.spawn(lock).unwrap();
        self.calls.insert(name, Call { token, thread });
    }

    /// Waits until the server has queued one of the remaining threads, and returns its name.
    fn head(&self) -> char {
        let mutex = self.server.direct_client().mutex("job");
        let mut head = None;
        eventually("a thread waits on the server", || {
            let waiters = mutex.inspect().unwrap().waiters.into_iter();
            let mut names = waiters.filter_map(|waiter| waiter.thread?.parse().ok());
            head = names.find(|name| self.calls.contains_key(name));
            head.is_some()
        });
        head.unwrap()
    }

    fn cancel(&mut self, name: char) {
        let call = self.calls.remove(&name).unwrap();
        call.token.cancel();
        assert_err(join_thread(call.thread), Cancelled);
    }

    /// Releases the mutex, and returns the order in which the remaining threads acquire it.
    fn serve(self) -> String {
        self.rival.unlock().unwrap();
        let mut holders = BTreeMap::new();
        for (name, call) in self.calls {
            holders.insert(join_thread(call.thread).unwrap(), name);
        }
        holders.into_values().collect()
    }
}

mod next_head {
    use super::*;

    #[test]
    fn is_the_oldest_thread_after_a_release_or_a_handoff() {
        for_each([Duration::ZERO, HOUR], |handoff_window| {
            assert_eq!(Backlog::behind_a("bcd", handoff_window).serve(), "abcd");
        });
    }

    #[test]
    fn is_the_oldest_thread_during_an_outage() {
        let mut backlog = Backlog::behind_a("bcd", Duration::ZERO);
        let outage = backlog.server.proxy.always(is_acquire, Action::Reject);
        // A cancellation does not interrupt a request, so the head sees this failure.
        assert!(outage.wait_hit(TIMEOUT));
        backlog.cancel('a');
        outage.remove();
        assert_eq!(backlog.serve(), "bcd");
    }

    #[test]
    fn is_the_oldest_thread_if_the_blocked_claim_of_a_cancelled_head_fails() {
        let mut backlog = Backlog::new(Duration::ZERO);
        let proxy = backlog.server.proxy.clone();
        // Only a slow link makes the head send its claim in advance.
        proxy.set_latency(ms(2));
        let claim = proxy.once(named("BLPOP"), Action::WithholdReply);
        backlog.spawn('a', Wait::default());
        assert!(claim.wait_hit(TIMEOUT));
        backlog.enqueue("bcd");
        backlog.calls[&'a'].token.cancel();
        proxy.disconnect_all();
        backlog.cancel('a');
        assert_eq!(backlog.serve(), "bcd");
    }

    #[test]
    fn is_the_newest_thread_after_a_cancellation() {
        for_each([Duration::ZERO, HOUR], |handoff_window| {
            let mut backlog = Backlog::behind_a("bcde", handoff_window);
            backlog.cancel('a');
            assert_eq!(backlog.serve(), "ebcd");
        });
    }

    #[test]
    fn is_the_newest_thread_after_a_timeout() {
        let round = || {
            let mut backlog = Backlog::new(Duration::ZERO);
            let attempts = backlog.server.watch(is_acquire);
            backlog.spawn('a', secs(2).into());
            let head = backlog.calls.remove(&'a').unwrap().thread;
            assert!(attempts.wait_hit(TIMEOUT));
            for (ahead, name) in "bcd".chars().enumerate() {
                backlog.spawn(name, Wait::default());
                eventually("the thread is queued, or is too late", || {
                    queued(&backlog.client) > ahead || head.is_finished()
                });
            }
            let is_in_time = queued(&backlog.client) == 3;
            let result = join_thread(head);
            let order = backlog.serve();
            is_in_time.then_some((result, order))
        };
        // After a stall, the head's last poll can time out, which is an outage.
        let (result, order) = repeat_if_missed("the threads queue before the timeout", || {
            unless_stalled(ms(400), round).flatten()
        });
        assert_err(result, TimedOut);
        assert_eq!(order, "dbc");
    }

    #[test]
    fn is_the_oldest_thread_if_the_newest_gives_up_too() {
        let mut backlog = Backlog::behind_a("bcdefg", Duration::ZERO);
        for (head, next) in [('a', 'g'), ('g', 'b'), ('b', 'f'), ('f', 'c')] {
            backlog.cancel(head);
            assert_eq!(backlog.head(), next, "after {head}");
        }
        assert_eq!(backlog.serve(), "cde");
    }
}

mod call_that_ends_behind_the_head {
    use super::*;

    /// Returns the errors of a call that does not wait, and of one that times out.
    ///
    /// If the head's refusal is stale, a call asks the server itself. A stall could then make the
    /// timed call report an outage.
    fn errors(client: &Client) -> [String; 2] {
        let mutex = client.mutex("job");
        let timed = repeat_if_stalled(ms(200), || mutex.try_lock_for(ms(100)));
        [
            error_text(mutex.try_lock(), WouldBlock),
            error_text(timed, TimedOut),
        ]
    }

    #[test]
    fn names_the_holder_that_the_head_waits_for() {
        let backlog = Backlog::behind_a("", Duration::ZERO);
        // The poll shows that the head has seen the first refusal.
        assert!(backlog.server.watch(is_acquire).wait_hit(TIMEOUT));
        for error in errors(&backlog.client) {
            assert!(error.contains("held by rival@"), "{error}");
        }
        assert_eq!(backlog.serve(), "a");
    }

    #[test]
    fn blames_another_thread_if_the_head_holds_the_mutex() -> TestResult {
        let (_server, client) = setup();
        let _guard = client.mutex("job").lock()?;
        for error in on_other_thread(|| errors(&client)) {
            assert!(error.contains("another thread of this process"), "{error}");
        }
        Ok(())
    }
}

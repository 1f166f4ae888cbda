//! Limits how often a recurring message is logged.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

const PERIOD: Duration = Duration::from_secs(60);
const MAX_NAMES: usize = 100;

/// Admits each name once per [`PERIOD`].
///
/// It remembers at most [`MAX_NAMES`], and refuses further names until one of those has expired.
/// Forgetting one early instead would admit everything once a program cycles through more names.
#[derive(Default)]
pub(super) struct Throttle {
    /// Oldest first.
    admitted: VecDeque<(Instant, Arc<str>)>,
}

impl Throttle {
    pub(super) fn admit(&mut self, name: &Arc<str>, now: Instant) -> bool {
        while let Some((at, _)) = self.admitted.front()
            && *at + PERIOD <= now
        {
            self.admitted.pop_front();
        }
        let is_repeat = self.admitted.iter().any(|(_, other)| other == name);
        if is_repeat || self.admitted.len() == MAX_NAMES {
            return false;
        }
        self.admitted.push_back((now, name.clone()));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_name_is_admitted_once_a_minute() {
        let mut throttle = Throttle::default();
        let start = Instant::now();
        let mut admit =
            |name: &str, at| throttle.admit(&name.into(), start + Duration::from_secs(at));
        assert!(admit("a", 0));
        assert!(admit("b", 30));
        assert!(!admit("a", 59));
        assert!(admit("a", 60));
        assert!(!admit("b", 60));
    }

    #[test]
    fn many_names_neither_use_more_memory_nor_cause_repeats() {
        let mut throttle = Throttle::default();
        let start = Instant::now();
        let mut count_admitted = |now| {
            let names = (0..3 * MAX_NAMES).map(|n| Arc::from(n.to_string()));
            names.filter(|name| throttle.admit(name, now)).count()
        };
        assert_eq!(count_admitted(start), MAX_NAMES);
        assert_eq!(count_admitted(start), 0);
        assert_eq!(count_admitted(start + PERIOD), MAX_NAMES);
        assert_eq!(throttle.admitted.len(), MAX_NAMES);
    }
}

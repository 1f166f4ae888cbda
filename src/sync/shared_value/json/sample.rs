//! Chooses the places that a review probes, so that their number does not grow with the value.
//!
//! A probe parses the whole value, and a map may have the same question in each of its entries. But
//! places that look alike can have different types, for example in two variants of an enum. The
//! JSON then shows the difference somewhere around them: in a tag, in a key on the way there, or in
//! the set of keys beside them. Each of those is a *feature*, and a place is probed if it has a
//! feature with a new value. Other places share the last answer.
//!
//! A feature with very many values is data, such as an ID or the key of a map, and is ignored.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, Hash, RandomState};

use super::text::Member;

/// The most values of a feature that count, and the most members of an object that may be its tag.
const MAX_VARIETY: usize = 64;
/// The most elements of an array that are told apart. A longer one is a list.
const MAX_TUPLE_LEN: usize = 4;
/// The most names at one depth that are told apart. More are the keys of a map.
const MAX_NAMES: usize = 256;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Feature {
    /// The key that leads on from the object at this depth.
    Key(usize),
    /// All keys of the object at this depth.
    Keys(usize),
    /// The string at this position in the object at this depth.
    String(usize, usize),
    /// The position in the array at this depth, which may be a tuple.
    Position(usize),
    /// What the type writes for the place itself. Each position has its own, so that the times in
    /// one cannot crowd out a variant in the next.
    Written(usize),
}

/// The places of one kind: a question `Q`, a depth and a name.
type Class<Q> = (Q, usize, Option<u64>);

pub(super) struct Sampler<Q, A> {
    hasher: RandomState,
    /// The features of the current place, with each value or its hash.
    features: Vec<(Feature, u64)>,
    names: HashMap<usize, HashSet<u64>>,
    classes: HashMap<Class<Q>, Answers<A>>,
}

struct Answers<A> {
    seen: HashMap<Feature, HashSet<u64>>,
    last: Option<A>,
}

impl<Q: Eq + Hash, A: Clone> Sampler<Q, A> {
    pub(super) fn new() -> Self {
        Self {
            hasher: RandomState::new(),
            features: Vec::new(),
            names: HashMap::new(),
            classes: HashMap::new(),
        }
    }

    /// Returns the current place, to [`return_to`](Self::return_to) later.
    pub(super) fn place(&self) -> usize {
        self.features.len()
    }

    pub(super) fn return_to(&mut self, place: usize) {
        self.features.truncate(place);
    }

    pub(super) fn enter_object(&mut self, depth: usize, members: &[Member<'_>]) {
        if members.len() > MAX_VARIETY {
            return;
        }
        let keys: Vec<_> = members.iter().map(|member| member.key).collect();
        self.add(Feature::Keys(depth), keys);
        for (position, member) in members.iter().enumerate() {
            if member.value.starts_with('"') {
                self.add(Feature::String(depth, position), member.value);
            }
        }
    }

    pub(super) fn enter_member(&mut self, depth: usize, name: &str) {
        self.add(Feature::Key(depth), name);
    }

    pub(super) fn enter_element(&mut self, depth: usize, position: usize) {
        let position = position.min(MAX_TUPLE_LEN) as u64;
        self.features.push((Feature::Position(depth), position));
    }

    pub(super) fn enter_written(&mut self, json: &str) {
        let position = match self.features.last() {
            Some(&(Feature::Position(_), position)) => position as usize,
            _ => 0,
        };
        self.add(Feature::Written(position), json);
    }

    fn add(&mut self, feature: Feature, value: impl Hash) {
        self.features.push((feature, self.hasher.hash_one(value)));
    }

    /// Answers `question` for the current place, which has `name`. Calls `probe` if necessary.
    pub(super) fn ask(
        &mut self,
        question: Q,
        depth: usize,
        name: &str,
        probe: impl FnOnce() -> A,
    ) -> A {
        let name = self.hasher.hash_one(name);
        let names = self.names.entry(depth).or_default();
        if names.len() < MAX_NAMES {
            names.insert(name);
        }
        let class = (question, depth, names.get(&name).copied());
        let answers = self.classes.entry(class).or_insert_with(|| Answers {
            seen: HashMap::new(),
            last: None,
        });
        for &(feature, value) in &self.features {
            let values = answers.seen.entry(feature).or_default();
            if values.len() < MAX_VARIETY && values.insert(value) {
                answers.last = None;
            }
        }
        answers.last.get_or_insert_with(probe).clone()
    }
}

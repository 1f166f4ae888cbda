//! Explains why a type writes other JSON than it has read.
//!
//! | The stored JSON has | In the outermost object | Deeper |
//! |---|---|---|
//! | A field that the type does not know | It is kept | The update is refused |
//! | A variant that `#[serde(other)]` stands in for | It is kept unless the closure changes it | The update is refused |
//! | A field that is not written, or not read, or has an alias | The type decides | The type decides about the whole outer field |
//! | Another spelling or order | It is kept unless the closure changes it | The same, for the whole outer field |

use std::collections::HashMap;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::errors;
use super::limits::MAX_DEPTH;
use super::probe::{Census, Probe};
use super::sample::Sampler;
use super::text::{self, Member};
use crate::error::Result;

/// An object with more members than this is taken for a map, which reads all of them.
const MAX_FIELDS: usize = 256;
/// An object that gains more members than this is a map that respells its keys.
const MAX_ALIASES: usize = 16;

/// A member of the outermost stored object.
pub(super) struct Field<'a> {
    pub(super) stored: Member<'a>,
    pub(super) role: Role,
    /// Whether its bytes may stay if the closure does not change it.
    pub(super) is_intact: bool,
}

/// What a type does with a stored member.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Role {
    Written,
    /// It writes it under this other name.
    Alias(String),
    /// It reads it, but does not write it.
    Dropped,
    Unknown,
}

#[derive(PartialEq, Eq, Hash)]
enum Question {
    Role,
    Opacity,
    Difference,
}

#[derive(Clone, PartialEq, Eq)]
enum Answer {
    Role(Role),
    /// The type does not look at the value.
    Ignored,
    /// It reads the value as a variant that stands in for all unknown ones.
    StandIn,
    Understood,
}

/// The data that an update could lose.
enum Loss<'a> {
    Field(Member<'a>),
    Variant(&'a str),
}

/// Compares the `stored` JSON with what a `T` has `written` for it. Returns the fields of the
/// outermost object, if both are objects.
pub(super) fn review<'a, T: Serialize + DeserializeOwned>(
    stored: &'a str,
    written: &str,
) -> Result<Option<Vec<Field<'a>>>> {
    let mut review = Review {
        probe: Probe::new::<T>(stored, written),
        sampler: Sampler::new(),
        is_intact: true,
        has_defaults: false,
    };
    let result = match (text::members(stored), text::members(written)) {
        (Some(stored), Some(written)) => review.outermost(stored, &written).map(Some),
        _ => review.value(stored, Some(written), None, 0).map(|()| None),
    };
    let preceding = |part| &stored[..text::range(stored, part).start];
    result.map_err(|loss| match loss {
        Loss::Field(member) => errors::nested_field::<T>(&member.name, preceding(member.key)),
        Loss::Variant(value) => errors::nested_variant::<T>(preceding(value)),
    })
}

struct Review<'a> {
    probe: Probe<'a>,
    sampler: Sampler<Question, Answer>,
    /// Whether the type writes all that it reads of the current outer field, and the reverse.
    is_intact: bool,
    /// Whether it adds a default to any nested object.
    has_defaults: bool,
}

/// The members that a type writes for one object.
struct Written<'w> {
    values: HashMap<&'w str, &'w str>,
    /// Those that the stored object lacks, and that are not known to have an alias there.
    added: Vec<&'w Member<'w>>,
    /// Whether the type writes nothing for the object itself.
    is_discarded: bool,
    is_map: bool,
}

impl<'w> Written<'w> {
    fn new(stored: &[Member<'_>], written: Option<&'w [Member<'w>]>) -> Self {
        let members = written.unwrap_or_default();
        let mut added: HashMap<_, _> = members.iter().map(|it| (&*it.name, it)).collect();
        let values = added.iter().map(|(name, it)| (*name, it.value)).collect();
        for member in stored {
            added.remove(&*member.name);
        }
        Self {
            values,
            added: added.into_values().collect(),
            is_discarded: written.is_none(),
            is_map: members.len() > MAX_FIELDS,
        }
    }
}

impl<'a> Review<'a> {
    fn outermost(
        &mut self,
        stored: Vec<Member<'a>>,
        members: &[Member<'_>],
    ) -> Result<Vec<Field<'a>>, Loss<'a>> {
        let mut written = Written::new(&stored, Some(members));
        let mut fields = Vec::new();
        for member in stored {
            self.is_intact = true;
            let role = self.member(&member, &mut written, 0)?;
            fields.push(Field {
                stored: member,
                role,
                is_intact: self.is_intact,
            });
        }
        // A random default has to be stored, because the closure may have relied on it.
        if self.has_defaults {
            let again = self.probe.write_again().unwrap_or_default();
            let again = text::members(&again).unwrap_or_default();
            let again = Written::new(&[], Some(&again));
            for field in &mut fields {
                let census = |it: &Written<'_>| {
                    let value = it.values.get(&*field.stored.name);
                    value.map(|value| Census::of(value))
                };
                field.is_intact &= census(&written) == census(&again);
            }
        }
        Ok(fields)
    }

    /// Reviews a `member` of an object at `depth`, and all that it contains.
    fn member(
        &mut self,
        member: &Member<'a>,
        written: &mut Written<'_>,
        depth: usize,
    ) -> Result<Role, Loss<'a>> {
        let mut counterpart = written.values.get(&*member.name).copied();
        if counterpart == Some(member.value) {
            return Ok(Role::Written);
        }
        let place = self.sampler.place();
        self.sampler.enter_member(depth, &member.name);
        let mut role = Role::Written;
        if counterpart.is_none() {
            role = self.role_of_unwritten(member, written, depth);
        }
        if let Role::Alias(name) = &role {
            match written.added.iter().position(|it| it.name == *name) {
                Some(index) => counterpart = Some(written.added.swap_remove(index).value),
                // The answer was that for another object.
                None => role = Role::Dropped,
            }
        }
        if role != Role::Unknown {
            let field = Some(member).filter(|_| !written.is_map);
            match self.value(member.value, counterpart, field, depth + 1) {
                // If the closure changes such an outer field, it replaces the variant itself.
                Err(Loss::Variant(value)) if depth == 0 && value == member.value => {}
                result => result?,
            }
        }
        self.sampler.return_to(place);
        Ok(role)
    }

    fn role_of_unwritten(&mut self, member: &Member<'_>, written: &Written, depth: usize) -> Role {
        let probe = &self.probe;
        let answer = self.sampler.ask(Question::Role, depth, &member.name, || {
            if !probe.is_read(member, written.is_discarded) {
                return Answer::Role(Role::Unknown);
            }
            let may_be_struct = written.added.len() <= MAX_ALIASES;
            let mut added = written.added.iter().filter(|_| may_be_struct);
            let other = added.find(|other| probe.is_alias(member, other));
            Answer::Role(other.map_or(Role::Dropped, |it| Role::Alias(it.name.to_string())))
        });
        let Answer::Role(role) = answer else {
            unreachable!("each question has its own answers");
        };
        role
    }

    /// Reviews a `stored` value, for which the type may have `written` another. It belongs to
    /// `member`, unless it is in an array or a map.
    fn value(
        &mut self,
        stored: &'a str,
        written: Option<&str>,
        member: Option<&Member<'a>>,
        depth: usize,
    ) -> Result<(), Loss<'a>> {
        if written == Some(stored) || depth > MAX_DEPTH {
            return Ok(());
        }
        let answer = match written {
            Some(written) => self.difference(stored, written, member, depth),
            None => self.opacity(stored, depth),
        };
        match answer {
            Answer::Ignored => self.is_intact = false,
            Answer::StandIn if depth == 0 => {}
            Answer::StandIn => return Err(Loss::Variant(stored)),
            _ if let Some(members) = text::members(stored) => {
                self.object(&members, written, depth)?;
            }
            _ if let Some(elements) = text::elements(stored) => {
                self.array(elements, written, depth)?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Explains why the type has `written` another value than the `stored` one.
    fn difference(
        &mut self,
        stored: &str,
        written: &str,
        member: Option<&Member<'_>>,
        depth: usize,
    ) -> Answer {
        let string = text::string(stored);
        if string.is_some() && string == text::string(written) {
            return Answer::Understood;
        }
        let place = self.sampler.place();
        if string.is_some() {
            self.sampler.enter_written(written);
        }
        let probe = &self.probe;
        let name = member.map_or("", |member| &member.name);
        let answer = self.sampler.ask(Question::Difference, depth, name, || {
            if member.is_some_and(|member| !probe.is_read(member, false)) {
                Answer::Ignored
            } else if string.is_some() && probe.has_stand_in(stored) && !probe.is_opaque(stored) {
                Answer::StandIn
            } else {
                Answer::Understood
            }
        });
        self.sampler.return_to(place);
        answer
    }

    /// Finds out whether the type looks into a `stored` value that it does not write.
    fn opacity(&mut self, stored: &str, depth: usize) -> Answer {
        if !stored.contains('{') {
            return Answer::Ignored;
        }
        let probe = &self.probe;
        self.sampler.ask(Question::Opacity, depth, "", || {
            if probe.is_opaque(stored) {
                Answer::Ignored
            } else {
                Answer::Understood
            }
        })
    }

    fn object(
        &mut self,
        stored: &[Member<'a>],
        written: Option<&str>,
        depth: usize,
    ) -> Result<(), Loss<'a>> {
        let members = written.and_then(text::members);
        let mut written = Written::new(stored, members.as_deref());
        let place = self.sampler.place();
        self.sampler.enter_object(depth, stored);
        for member in stored {
            match self.member(member, &mut written, depth)? {
                Role::Written => {}
                Role::Alias(_) | Role::Dropped => self.is_intact = false,
                Role::Unknown => return Err(Loss::Field(member.clone())),
            }
        }
        self.sampler.return_to(place);
        self.has_defaults |= !written.added.is_empty();
        Ok(())
    }

    /// A set has its own order, so equal elements are paired first, and then the others in turn.
    fn array(
        &mut self,
        mut stored: Vec<&'a str>,
        written: Option<&str>,
        depth: usize,
    ) -> Result<(), Loss<'a>> {
        let mut written = written.and_then(text::elements).unwrap_or_default();
        let all_stored = stored.clone();
        remove_each(&mut stored, &written);
        remove_each(&mut written, &all_stored);
        let mut written = written.into_iter();
        for element in stored {
            self.value(element, written.next(), None, depth + 1)?;
        }
        Ok(())
    }
}

/// Removes one of `elements` for each equal one of `others`.
fn remove_each(elements: &mut Vec<&str>, others: &[&str]) {
    let mut counts = HashMap::<&str, usize>::new();
    for other in others {
        *counts.entry(other).or_default() += 1;
    }
    elements.retain(|element| match counts.get_mut(*element) {
        Some(count @ 1..) => {
            *count -= 1;
            false
        }
        _ => true,
    });
}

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

use super::limits::MAX_DEPTH;
use super::probe::Probe;
use super::sample::Sampler;
use super::text::{self, Member};
use super::{errors, pairs};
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
    /// Whether it is a variant that the type does not know.
    pub(super) has_stand_in: bool,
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
    Merge,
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
        has_stand_in: false,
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

struct Review<'p> {
    probe: Probe<'p>,
    sampler: Sampler<Question, Answer>,
    /// Whether the type writes all that it reads of the current outer field, and the reverse.
    is_intact: bool,
    /// Whether that field is a variant that it does not know.
    has_stand_in: bool,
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

impl Review<'_> {
    fn outermost<'a>(
        &mut self,
        stored: Vec<Member<'a>>,
        members: &[Member<'_>],
    ) -> Result<Vec<Field<'a>>, Loss<'a>> {
        let mut written = Written::new(&stored, Some(members));
        let mut fields = Vec::new();
        for member in stored {
            self.is_intact = true;
            self.has_stand_in = false;
            let role = self.member(&member, &mut written, 0)?;
            fields.push(Field {
                stored: member,
                role,
                is_intact: self.is_intact,
                has_stand_in: self.has_stand_in,
            });
        }
        Ok(fields)
    }

    /// Reviews a `member` of an object at `depth`, and all that it contains.
    fn member<'a>(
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
        if !written.is_map {
            self.sampler.enter_member(depth, &member.name);
        }
        let mut role = Role::Written;
        if counterpart.is_none() {
            role = self.role_of_unwritten(member, written, depth)?;
        }
        if let Role::Alias(name) = &role {
            match written.added.iter().position(|it| it.name == *name) {
                Some(index) => counterpart = Some(written.added.swap_remove(index).value),
                // The answer was that for another object.
                None => role = Role::Dropped,
            }
        }
        if role != Role::Unknown {
            let field = (!written.is_map).then_some(member);
            match self.value(member.value, counterpart, field, depth + 1) {
                // If the closure changes such an outer field, it replaces the variant itself.
                Err(Loss::Variant(value)) if depth == 0 && value == member.value => {
                    self.has_stand_in = true
                }
                result => result?,
            }
        }
        self.sampler.return_to(place);
        Ok(role)
    }

    fn role_of_unwritten<'a>(
        &mut self,
        member: &Member<'a>,
        written: &Written,
        depth: usize,
    ) -> Result<Role, Loss<'a>> {
        let probe = &self.probe;
        let answer = self.sampler.ask(Question::Role, depth, &member.name, || {
            if !probe.is_read(member, written.is_discarded) {
                return Answer::Role(Role::Unknown);
            }
            let may_be_struct = written.added.len() <= MAX_ALIASES;
            let mut added = written.added.iter().filter(|_| may_be_struct);
            match added.find(|other| probe.is_alias(member, other)) {
                Some(other)
                    if probe.is_entry(member) && probe.has_stand_in(member.key, other.key) =>
                {
                    Answer::StandIn
                }
                Some(other) => Answer::Role(Role::Alias(other.name.to_string())),
                // The type may skip its stand-in, or the whole field. Keeping it is harmless.
                None if depth == 0
                    && member.value.starts_with('"')
                    && probe.has_unwritten_stand_in(member.value) =>
                {
                    Answer::Role(Role::Unknown)
                }
                None => Answer::Role(Role::Dropped),
            }
        });
        match answer {
            Answer::Role(role) => Ok(role),
            _ => Err(Loss::Variant(member.key)),
        }
    }

    /// Reviews a `stored` value, for which the type may have `written` another. It belongs to
    /// `member`, unless it is in an array or a map.
    fn value<'a>(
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
            } else if string.is_some()
                && probe.has_stand_in(stored, written)
                && !probe.is_opaque(stored)
            {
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

    fn object<'a>(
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
        // A default has to be stored if the next read would make up another. Reading again cannot
        // show that for a time or a date, which changes only later.
        self.is_intact &= !written.added.iter().any(|it| may_be_time(it.value));
        Ok(())
    }

    fn array<'a>(
        &mut self,
        stored: Vec<&'a str>,
        written: Option<&str>,
        depth: usize,
    ) -> Result<(), Loss<'a>> {
        let written = written.and_then(text::elements);
        let pairs = pairs::unequal(&stored, written.as_deref().unwrap_or_default());
        for (position, (element, counterpart)) in pairs.into_iter().enumerate() {
            let place = self.sampler.place();
            self.sampler.enter_element(depth, position);
            if written.is_some() && counterpart.is_none() && self.is_merged_variant(element, depth)
            {
                return Err(Loss::Variant(element));
            }
            self.value(element, counterpart, None, depth + 1)?;
            self.sampler.return_to(place);
        }
        Ok(())
    }

    /// Whether a set has dropped `element` because it already has that one's stand-in.
    fn is_merged_variant(&mut self, element: &str, depth: usize) -> bool {
        let probe = &self.probe;
        let ask = || {
            if probe.has_unwritten_stand_in(element) {
                Answer::StandIn
            } else {
                Answer::Understood
            }
        };
        element.starts_with('"')
            && self.sampler.ask(Question::Merge, depth, "", ask) == Answer::StandIn
    }
}

fn may_be_time(json: &str) -> bool {
    let is_year = |window: &[u8]| window.iter().all(u8::is_ascii_digit);
    json.as_bytes().windows(4).any(is_year)
}

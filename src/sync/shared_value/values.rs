//! Several shared values, as one typed whole.

use std::vec;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::SharedValue;
use super::json::{self, Draft};
use super::slot::{self, Slot};
use super::update::{self, Changes};
use crate::error::{Error, ErrorKind, Result};
use crate::wait::Wait;

/// Several [`SharedValue`]s that change together or not at all, such as the accounts of a transfer.
///
/// This is implemented for tuples of up to twelve handles, which may have different types, and for
/// slices. They can be nested, as in `(&order, &items[..])`. A set has up to 64 values of one
/// client, each only once, so merge repeated items first. On Cluster or behind a proxy, their names
/// need the same hash tag.
///
/// # Examples
///
/// This reserves stock for an order. To move money, follow the
/// [guide's recipe](crate::guide::writing#moving-money), which is also safe to retry.
///
/// ```
/// # let server = leasehold::testing::Server::start()?;
/// # let client = server.client();
/// use leasehold::SharedValues;
///
/// let stock = client.shared_value::<u32>("{shop}:stock:tea");
/// let cart = client.shared_value::<Vec<String>>("{shop}:cart:alice");
/// stock.set(&3)?;
///
/// (&stock, &cart).try_update(|(stock, cart)| -> Result<(), Box<dyn std::error::Error>> {
///     *stock = stock.checked_sub(1).ok_or("sold out")?;
///     cart.push("tea".into());
///     Ok(())
/// })?;
/// assert_eq!((&stock, &cart).get()?, (2, vec!["tea".to_owned()]));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # How it works
///
/// An update locks every value, and calls your closure at most once. One script then checks every
/// lock and value, stores the results, and releases the locks. If the values are free, that takes
/// two round trips, as it does for a single value, whose rules apply to each of them. The exception
/// is that a value that expires during the update fails it with [`ErrorKind::Changed`].
///
/// If a value has more than 16 KiB, or the new ones have more than 128 KiB in all, the update uses
/// transactions instead. It is just as atomic, but a lost reply then makes it
/// [indeterminate](Error::is_indeterminate).
///
/// The locks are taken in the same order everywhere, so sets never deadlock. Threads share
/// [turns](SharedValue#a-hot-value) only at the value with the shortest name, so if most updates
/// have one value in common, such as a fee account, make its name the shortest.
pub trait SharedValues {
    /// What the closure modifies: a tuple for a tuple, and a boxed slice for a slice.
    type Values;

    /// Modifies all the values atomically, blocking the current thread until their locks are
    /// available.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::InvalidOptions`] if a value occurs twice, if there are more than 64, or if
    ///   they belong to different clients or hash slots. Nothing has been locked then.
    /// - [`ErrorKind::Unsupported`] if a proxy keeps them on different servers.
    /// - Any error of [`SharedValue::update`], whose limit of 64 MiB applies to their sum.
    fn update<R>(&self, f: impl FnOnce(&mut Self::Values) -> R) -> Result<R> {
        self.update_with(Wait::default(), f)
    }

    /// Like [`update`](Self::update), with one [`Wait`] for all the locks.
    ///
    /// # Errors
    ///
    /// Any error of [`update`](Self::update) or [`SharedValue::update_with`].
    fn update_with<R>(
        &self,
        wait: impl Into<Wait>,
        f: impl FnOnce(&mut Self::Values) -> R,
    ) -> Result<R> {
        self.try_update_with(wait, |values| Ok(f(values)))
    }

    /// Like [`update`](Self::update), but writes nothing if `f` returns an error.
    ///
    /// # Errors
    ///
    /// The closure's error, or any error of [`update`](Self::update). The latter takes precedence
    /// if a value has changed since it was read, because the closure may have seen a mix of old and
    /// new.
    fn try_update<R, E: From<Error>>(
        &self,
        f: impl FnOnce(&mut Self::Values) -> Result<R, E>,
    ) -> Result<R, E> {
        self.try_update_with(Wait::default(), f)
    }

    /// Like [`try_update`](Self::try_update), with one [`Wait`] for all the locks.
    ///
    /// # Errors
    ///
    /// Any error of [`try_update`](Self::try_update) or [`SharedValue::update_with`].
    fn try_update_with<R, E: From<Error>>(
        &self,
        wait: impl Into<Wait>,
        f: impl FnOnce(&mut Self::Values) -> Result<R, E>,
    ) -> Result<R, E> {
        update::update(&slots_of(self), &wait.into(), |stored| {
            let drafts = Some(Vec::new());
            let mut decoder = Decoder { stored, drafts };
            let mut values = self.decode(&mut decoder)?;
            let output = f(&mut values)?;
            let mut encoder = Encoder {
                drafts: decoder.drafts.unwrap_or_default().into_iter(),
                changes: Vec::new(),
            };
            self.encode(values, &mut encoder)?;
            Ok((output, encoder.changes))
        })
    }

    /// Fetches a snapshot of all the values at one moment, in one round trip and without their
    /// locks.
    ///
    /// A slice has a `get` of its own, so call `SharedValues::get(&handles[..])` for one. To read
    /// more than 64 values, send `MGET` with their [keys](SharedValue::key) in a
    /// [query](crate::Client::query).
    ///
    /// # Errors
    ///
    /// Those of [`SharedValue::get`], and those of [`update`](Self::update) for a wrong set. This
    /// needs `MULTI`, which some [proxies](crate::guide::servers#proxies) lack.
    fn get(&self) -> Result<Self::Values> {
        let slots = slots_of(self);
        update::sort(&slots)?;
        for slot in &slots {
            slot.raw.validate()?;
        }
        let stored = match slots.first() {
            Some(first) => first
                .raw
                .retry(&Wait::default(), |it| slot::read(&slots, it))?,
            None => Vec::new(),
        };
        let stored: Vec<_> = stored.iter().map(Option::as_deref).collect();
        self.decode(&mut Decoder {
            stored: &stored,
            drafts: None,
        })
    }

    // No other crate can name the types of these methods, which seals the trait. Each visits the
    // values in the same order.
    #[doc(hidden)]
    fn list<'a>(&'a self, slots: &mut Vec<&'a Slot>);
    #[doc(hidden)]
    fn decode(&self, decoder: &mut Decoder<'_>) -> Result<Self::Values>;
    #[doc(hidden)]
    fn encode(&self, values: Self::Values, encoder: &mut Encoder<'_>) -> Result<()>;
}

fn slots_of(values: &(impl SharedValues + ?Sized)) -> Vec<&Slot> {
    let mut slots = Vec::new();
    values.list(&mut slots);
    slots
}

/// Parses the stored values, one after another.
#[expect(
    missing_debug_implementations,
    reason = "it has the data, which may be secret"
)]
pub struct Decoder<'a> {
    stored: &'a [Option<&'a [u8]>],
    /// `None` unless this is for an update.
    drafts: Option<Vec<Draft<'a>>>,
}

/// Serializes them again.
#[expect(
    missing_debug_implementations,
    reason = "it has the data, which may be secret"
)]
pub struct Encoder<'a> {
    drafts: vec::IntoIter<Draft<'a>>,
    changes: Changes,
}

impl<T: Serialize + DeserializeOwned + Default> SharedValues for SharedValue<T> {
    type Values = T;

    fn list<'a>(&'a self, slots: &mut Vec<&'a Slot>) {
        slots.push(&self.slot);
    }

    fn decode(&self, decoder: &mut Decoder<'_>) -> Result<T> {
        let stored = *decoder.stored.split_off_first().expect("it is listed");
        let Some(drafts) = &mut decoder.drafts else {
            return self.slot.named(json::decode(stored));
        };
        let (value, draft) = self.slot.named(Draft::open(stored))?;
        drafts.push(draft);
        Ok(value)
    }

    fn encode(&self, value: T, encoder: &mut Encoder<'_>) -> Result<()> {
        let draft = encoder.drafts.next().expect("it is decoded");
        encoder.changes.push(self.slot.named(draft.finish(value))?);
        Ok(())
    }
}

impl<S: SharedValues + ?Sized> SharedValues for &S {
    type Values = S::Values;

    fn list<'a>(&'a self, slots: &mut Vec<&'a Slot>) {
        S::list(self, slots);
    }

    fn decode(&self, decoder: &mut Decoder<'_>) -> Result<S::Values> {
        S::decode(self, decoder)
    }

    fn encode(&self, values: S::Values, encoder: &mut Encoder<'_>) -> Result<()> {
        S::encode(self, values, encoder)
    }
}

impl<S: SharedValues> SharedValues for [S] {
    type Values = Box<[S::Values]>;

    fn list<'a>(&'a self, slots: &mut Vec<&'a Slot>) {
        self.iter().for_each(|member| member.list(slots));
    }

    fn decode(&self, decoder: &mut Decoder<'_>) -> Result<Self::Values> {
        self.iter().map(|member| member.decode(decoder)).collect()
    }

    fn encode(&self, values: Self::Values, encoder: &mut Encoder<'_>) -> Result<()> {
        if values.len() != self.len() {
            let message = "the closure has changed the number of values";
            return Err(Error::new(ErrorKind::InvalidData, message));
        }
        let mut pairs = self.iter().zip(values);
        pairs.try_for_each(|(member, value)| member.encode(value, encoder))
    }
}

macro_rules! tuples {
    ($(($($member:ident $index:tt)+))+) => {$(
        impl<$($member: SharedValues),+> SharedValues for ($($member,)+) {
            type Values = ($($member::Values,)+);

            fn list<'a>(&'a self, slots: &mut Vec<&'a Slot>) {
                $(self.$index.list(slots);)+
            }

            fn decode(&self, decoder: &mut Decoder<'_>) -> Result<Self::Values> {
                Ok(($(self.$index.decode(decoder)?,)+))
            }

            fn encode(&self, values: Self::Values, encoder: &mut Encoder<'_>) -> Result<()> {
                $(self.$index.encode(values.$index, encoder)?;)+
                Ok(())
            }
        }
    )+};
}

tuples! {
    (A 0)
    (A 0 B 1)
    (A 0 B 1 C 2)
    (A 0 B 1 C 2 D 3)
    (A 0 B 1 C 2 D 3 F 4)
    (A 0 B 1 C 2 D 3 F 4 G 5)
    (A 0 B 1 C 2 D 3 F 4 G 5 H 6)
    (A 0 B 1 C 2 D 3 F 4 G 5 H 6 I 7)
    (A 0 B 1 C 2 D 3 F 4 G 5 H 6 I 7 J 8)
    (A 0 B 1 C 2 D 3 F 4 G 5 H 6 I 7 J 8 K 9)
    (A 0 B 1 C 2 D 3 F 4 G 5 H 6 I 7 J 8 K 9 L 10)
    (A 0 B 1 C 2 D 3 F 4 G 5 H 6 I 7 J 8 K 9 L 10 M 11)
}

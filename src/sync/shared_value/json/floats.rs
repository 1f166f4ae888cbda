//! Finds the floats that JSON cannot represent, for which `serde_json` silently writes `null`.

use serde::ser::{self, Serialize, Serializer};
use serde_json::Error;

/// Returns how many NaNs and infinities `value` contains.
pub(super) fn count_non_finite(value: &impl Serialize) -> usize {
    let mut counter = Counter(0);
    // Any error recurs when the caller serializes the value.
    let _ = value.serialize(&mut counter);
    counter.0
}

struct Counter(usize);

/// Defines methods that ignore their arguments.
macro_rules! ignore {
    ($($method:ident($($argument:ty),*);)*) => {
        $(fn $method(self, $(_: $argument),*) -> Result<Self, Error> {
            Ok(self)
        })*
    };
}

/// Defines methods that serialize their last argument.
macro_rules! descend {
    ($($method:ident($($argument:ty),*);)*) => {
        $(fn $method<T>(self, $(_: $argument,)* value: &T) -> Result<Self, Error>
        where
            T: Serialize + ?Sized,
        {
            value.serialize(self)
        })*
    };
}

/// Implements the traits for the parts of a compound value.
macro_rules! compound {
    ($($trait:ident { $($method:ident($($argument:ty),*);)* })*) => {
        $(impl ser::$trait for &mut Counter {
            type Ok = Self;
            type Error = Error;

            $(fn $method<T>(&mut self, $(_: $argument,)* value: &T) -> Result<(), Error>
            where
                T: Serialize + ?Sized,
            {
                value.serialize(&mut **self).map(drop)
            })*

            fn end(self) -> Result<Self, Error> {
                Ok(self)
            }
        })*
    };
}

type Name = &'static str;

impl Serializer for &mut Counter {
    type Ok = Self;
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    fn serialize_f32(self, value: f32) -> Result<Self, Error> {
        self.serialize_f64(value.into())
    }

    fn serialize_f64(self, value: f64) -> Result<Self, Error> {
        self.0 += usize::from(!value.is_finite());
        Ok(self)
    }

    ignore! {
        serialize_bool(bool);
        serialize_i8(i8);
        serialize_i16(i16);
        serialize_i32(i32);
        serialize_i64(i64);
        serialize_i128(i128);
        serialize_u8(u8);
        serialize_u16(u16);
        serialize_u32(u32);
        serialize_u64(u64);
        serialize_u128(u128);
        serialize_char(char);
        serialize_str(&str);
        serialize_bytes(&[u8]);
        serialize_none();
        serialize_unit();
        serialize_unit_struct(Name);
        serialize_unit_variant(Name, u32, Name);
        serialize_seq(Option<usize>);
        serialize_tuple(usize);
        serialize_tuple_struct(Name, usize);
        serialize_tuple_variant(Name, u32, Name, usize);
        serialize_map(Option<usize>);
        serialize_struct(Name, usize);
        serialize_struct_variant(Name, u32, Name, usize);
    }

    descend! {
        serialize_some();
        serialize_newtype_struct(Name);
        serialize_newtype_variant(Name, u32, Name);
    }
}

compound! {
    SerializeSeq { serialize_element(); }
    SerializeTuple { serialize_element(); }
    SerializeTupleStruct { serialize_field(); }
    SerializeTupleVariant { serialize_field(); }
    SerializeMap { serialize_key(); serialize_value(); }
    SerializeStruct { serialize_field(Name); }
    SerializeStructVariant { serialize_field(Name); }
}

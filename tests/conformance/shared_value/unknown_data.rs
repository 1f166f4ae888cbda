//! A newer program stores a value, and an older one updates it.
//!
//! `LEASEHOLD_SEEDS=5000` runs more seeds.

use std::cell::Cell;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::env;

use fastrand::Rng;
use serde::Deserializer;
use serde::de::DeserializeOwned;

use super::*;

/// Marks each field and variant that the types below lack.
const NEW: &str = "NEW";

/// Has every kind of field that is known, but not written as it was read.
#[derive(Default, Deserialize, Serialize)]
struct Leaf {
    n: u64,
    #[serde(default, alias = "former", skip_serializing_if = "Option::is_none")]
    child: Option<Box<Node>>,
    #[serde(default)]
    added: u8,
    #[serde(default, skip_serializing, rename = "retired")]
    _retired: u8,
    #[serde(default, skip_serializing, rename = "settings")]
    _settings: HashMap<String, Value>,
    #[serde(default, skip_serializing_if = "Flags::is_default")]
    flags: Flags,
    #[serde(skip_deserializing)]
    derived: String,
    #[serde(default)]
    status: Status,
}

#[derive(Default, Deserialize, Serialize)]
struct Flags {
    #[serde(default)]
    is_set: bool,
}

impl Flags {
    fn is_default(&self) -> bool {
        !self.is_set
    }
}

#[derive(Default, Deserialize, Serialize)]
enum Status {
    #[default]
    #[serde(alias = "Settled")]
    Paid,
    #[serde(other)]
    Unknown,
}

/// Has every kind of container.
#[derive(Deserialize, Serialize)]
enum Node {
    Plain(Leaf),
    Struct { leaf: Leaf },
    List(Vec<Node>),
    Pair(Box<Node>, Status),
    Map(HashMap<u32, Node>),
    Set(HashSet<String>),
    Internal(Internal),
    Adjacent(Adjacent),
    Untagged(Untagged),
    Flattened(Flattened),
}

#[derive(Deserialize, Serialize)]
#[serde(tag = "type")]
enum Internal {
    Newtype(Leaf),
    Unit,
    /// Lacks the field that the next variant drops on purpose.
    Short {
        n: u64,
    },
    Long {
        n: u64,
        #[serde(default, skip_serializing, rename = "NEW_or_retired")]
        _retired: u8,
    },
    #[serde(other)]
    Other,
}

#[derive(Deserialize, Serialize)]
#[serde(tag = "t", content = "c")]
enum Adjacent {
    Leaf(Leaf),
}

#[derive(Deserialize, Serialize)]
#[serde(untagged)]
enum Untagged {
    Leaf(Leaf),
    List(Vec<Status>),
}

#[derive(Default, Deserialize, Serialize)]
struct Flattened {
    visits: u64,
    #[serde(flatten)]
    leaf: Leaf,
}

/// Writes the JSON of a newer version of the types.
struct Writer {
    rng: Rng,
    /// How many nested fields and variants the older version lacks.
    nested: u32,
}

impl Writer {
    fn is_new(&mut self) -> bool {
        let is_new = self.rng.u8(..40) == 0;
        self.nested += u32::from(is_new);
        is_new
    }

    fn object(&mut self, mut fields: Vec<String>) -> String {
        if self.is_new() {
            fields.push(self.new_field());
        }
        self.rng.shuffle(&mut fields);
        format!("{{{}}}", fields.join(","))
    }

    fn new_field(&mut self) -> String {
        let values = ["null", "1.50", "[]", r#""\u00e9""#, r#"{ "n": 1 }"#];
        format!(r#""{NEW}":{}"#, self.rng.choice(values).unwrap())
    }

    fn status(&mut self) -> String {
        let known = self.rng.choice(["Paid", "Settled", "Unknown"]).unwrap();
        format!("{:?}", if self.is_new() { NEW } else { known })
    }

    fn leaf_fields(&mut self, depth: u32) -> Vec<String> {
        let mut fields = vec![format!(r#""n":{}"#, self.rng.u8(..))];
        let known = [
            r#""added":1"#,
            r#""retired":2"#,
            r#""settings":{"a":{"b":[{}]}}"#,
            r#""derived":"stale""#,
        ];
        fields.extend(
            known
                .into_iter()
                .filter(|_| self.rng.bool())
                .map(String::from),
        );
        if self.rng.bool() {
            fields.push(format!(r#""flags":{}"#, self.object(Vec::new())));
        }
        if depth > 0 && self.rng.bool() {
            fields.push(format!(r#""status":{}"#, self.status()));
        }
        if depth < 3 {
            let name = self.rng.choice(["child", "former"]).unwrap();
            fields.push(format!("{name:?}:{}", self.node(depth + 1)));
        }
        fields
    }

    fn leaf(&mut self, depth: u32, first: &[&str]) -> String {
        let mut fields = self.leaf_fields(depth);
        fields.extend(first.iter().map(|field| field.to_string()));
        self.object(fields)
    }

    fn internal(&mut self, depth: u32) -> String {
        let fields = |text: &str| text.split(',').map(String::from).collect();
        match self.rng.u8(..4) {
            _ if self.is_new() => format!(r#"{{"type":"{NEW}"}}"#),
            0 => self.leaf(depth, &[r#""type":"Newtype""#]),
            1 => self.object(fields(r#""type":"Unit""#)),
            2 if self.is_new() => r#"{"type":"Short","n":1,"NEW_or_retired":1}"#.into(),
            2 => self.object(fields(r#""type":"Short","n":1"#)),
            _ => r#"{"type":"Long","n":1,"NEW_or_retired":1}"#.into(),
        }
    }

    /// This omits the map, because Serde cannot read integer keys inside a buffered type.
    fn node(&mut self, depth: u32) -> String {
        let count = if depth < 3 { self.rng.u32(..4) } else { 0 };
        let (variant, content) = match self.rng.u8(..10) {
            0 => ("Plain", self.leaf(depth, &[])),
            1 => {
                let field = format!(r#""leaf":{}"#, self.leaf(depth, &[]));
                ("Struct", self.object(vec![field]))
            }
            2 => {
                let nodes: Vec<_> = (0..count).map(|_| self.node(depth + 1)).collect();
                ("List", format!("[{}]", nodes.join(", ")))
            }
            3 if depth < 3 => (
                "Pair",
                format!("[{},{}]", self.node(depth + 1), self.status()),
            ),
            4 => ("Set", r#"["a","b","c","\u0064"]"#.into()),
            5 => {
                let content = format!(r#""c":{}"#, self.leaf(depth, &[]));
                (
                    "Adjacent",
                    self.object(vec![r#""t":"Leaf""#.into(), content]),
                )
            }
            6 if self.rng.bool() => ("Untagged", self.leaf(depth, &[])),
            6 => ("Untagged", format!("[{},{}]", self.status(), self.status())),
            7 => ("Flattened", self.leaf(depth, &[r#""visits":1"#])),
            _ => ("Internal", self.internal(depth)),
        };
        format!("{{{variant:?}:{content}}}")
    }
}

#[derive(Default, Deserialize, Serialize)]
struct Root {
    map: Option<Node>,
    #[serde(flatten)]
    flattened: Flattened,
}

fn setup() -> (Server, Client) {
    let server = Server::start().unwrap();
    let client = client_with_long_timeouts(Client::builder().url(server.url()));
    (server, client)
}

/// Returns what an update makes of the `stored` JSON. It may fail only before its closure.
fn update<T>(client: &Client, stored: &str, change: impl FnOnce(&mut T)) -> Result<String>
where
    T: Serialize + DeserializeOwned + Default,
{
    let () = client.query(redis::pipe().set(NAME, stored))?;
    let mut has_run = false;
    let result = client.shared_value(NAME).update(|value| {
        has_run = true;
        change(value);
    });
    assert_eq!(has_run, result.is_ok(), "{result:?}");
    let (after,) = client.query(redis::pipe().get(NAME))?;
    result.map(|()| after)
}

/// Whether the type may rewrite this outer `field` on purpose.
fn is_rewritten(field: &str) -> bool {
    let names = ["former", "retired", "settings", "flags", "derived"];
    names.iter().any(|name| field.contains(name))
}

fn check_seed(client: &Client, seed: u64) -> bool {
    let mut writer = Writer {
        rng: Rng::with_seed(seed),
        nested: 0,
    };
    let entries: Vec<_> = (0..3)
        .map(|key| format!(r#""{key}":{}"#, writer.node(1)))
        .collect();
    let mut fields = writer.leaf_fields(0);
    fields.push(format!(r#""map":{{"Map":{{{}}}}}"#, entries.join(",")));
    fields.push(r#""visits":1"#.into());
    let outer = [writer.new_field(), format!(r#""status":"{NEW}""#)];
    fields.extend(outer.into_iter().filter(|_| writer.rng.bool()));
    writer.rng.shuffle(&mut fields);
    let stored = format!("{{{}}}", fields.join(", "));

    let result = update(client, &stored, |root: &mut Root| {
        root.flattened.visits += 1
    });
    assert_eq!(
        result.is_err(),
        writer.nested > 0,
        "seed {seed}: {stored}\n{result:?}"
    );
    let Ok(after) = result else { return false };
    let mut rest = &*after;
    for field in fields.iter().filter(|field| !is_rewritten(field)) {
        let expected = if field == r#""visits":1"# {
            r#""visits":2"#
        } else {
            field
        };
        let Some((_, later)) = rest.split_once(expected) else {
            panic!("seed {seed}: {field} of {stored}\n{after}");
        };
        rest = later;
    }
    for dropped in ["retired", "settings", "stale"] {
        assert!(!after.contains(dropped), "seed {seed}: {stored}\n{after}");
    }
    true
}

#[test]
fn untouched_bytes_survive_in_their_order_or_the_update_is_refused() {
    let (_server, client) = &setup();
    let seeds = env::var("LEASEHOLD_SEEDS").map_or(20, |text| text.parse().unwrap());
    let written = (0..seeds).filter(|&seed| check_seed(client, seed)).count() as u64;
    assert!(seeds / 5 < written && written < seeds * 4 / 5, "{written}");
}

thread_local! {
    static PARSES: Cell<u32> = const { Cell::new(0) };
}

/// Counts how often it is parsed, which is a measure of the cost that no machine changes.
#[derive(Default, Serialize)]
struct Counted<T>(T);

impl<'a, T: Deserialize<'a>> Deserialize<'a> for Counted<T> {
    fn deserialize<D: Deserializer<'a>>(deserializer: D) -> Result<Self, D::Error> {
        PARSES.set(PARSES.get() + 1);
        T::deserialize(deserializer).map(Self)
    }
}

fn entries(count: u32, last: &str) -> String {
    let entry = |id| format!(r#""{id:05}":{{"type":"Long","n":{id},"NEW_or_retired":1}},"#);
    let entries: String = (0..count).map(entry).collect();
    format!(r#"{{{entries}"last":{last}}}"#)
}

type Entries = Counted<BTreeMap<String, Internal>>;

#[test]
#[ignore = "long level"]
fn number_of_probes_does_not_grow_with_the_value() {
    let (_server, client) = &setup();
    let parses = |count| {
        PARSES.set(0);
        let stored = entries(count, r#"{"type":"Unit"}"#);
        update(client, &stored, |it: &mut Entries| drop(it.0.pop_last())).unwrap();
        PARSES.get()
    };
    assert_eq!(parses(300), parses(900));
}

#[test]
#[ignore = "long level"]
fn one_unknown_field_is_found_among_many_known_ones_of_the_same_name() {
    let (_server, client) = &setup();
    let stored = entries(300, r#"{"type":"Short","n":1,"NEW_or_retired":1}"#);
    let error = update(client, &stored, |_: &mut Entries| {}).unwrap_err();
    assert!(error.message().contains("NEW_or_retired"), "{error}");
}

#[derive(Default, Deserialize, Serialize, PartialEq, Eq, PartialOrd, Ord)]
enum Currency {
    Euro,
    #[default]
    #[serde(other)]
    Unknown,
}

#[test]
fn unknown_variant_is_found_as_a_key_and_beside_a_random_default() {
    #[derive(Deserialize, Serialize)]
    struct Payment {
        #[serde(default = "random_id")]
        id: u128,
        currency: Currency,
    }
    fn random_id() -> u128 {
        fastrand::u128(..)
    }

    let (_server, client) = &setup();
    let balances = r#"{"Euro":1,"NEW":2}"#;
    assert!(update(client, balances, |_: &mut BTreeMap<Currency, u8>| {}).is_err());
    assert!(update(client, r#"[{"currency":"NEW"}]"#, |_: &mut Vec<Payment>| {}).is_err());
    assert!(
        update(
            client,
            r#"[{"currency":"Euro"}]"#,
            |it: &mut Vec<Payment>| it.clear()
        )
        .is_ok()
    );
}

#[test]
fn outer_variant_stays_although_its_stand_in_is_not_written() {
    #[derive(Default, Deserialize, Serialize)]
    struct Account {
        n: u8,
        #[serde(default, skip_serializing_if = "is_unknown")]
        currency: Currency,
    }
    fn is_unknown(currency: &Currency) -> bool {
        *currency == Currency::Unknown
    }

    let (_server, client) = &setup();
    let after = update(client, r#"{"n":1,"currency":"NEW"}"#, |it: &mut Account| {
        it.n += 1
    });
    assert_eq!(after.unwrap(), r#"{"n":2,"currency":"NEW"}"#);
}

#[test]
fn old_bytes_do_not_change_the_meaning_of_the_new_ones() {
    #[derive(Clone, Default, Deserialize, Serialize)]
    struct Stored {
        version: u8,
        balance: u32,
    }
    /// Version 1 has dollars, and version 2 has cents.
    #[derive(Clone, Default, Deserialize, Serialize)]
    #[serde(from = "Stored", into = "Stored")]
    struct Cents(u32);
    impl From<Stored> for Cents {
        fn from(Stored { version, balance }: Stored) -> Self {
            Self(if version == 1 { 100 * balance } else { balance })
        }
    }
    impl From<Cents> for Stored {
        fn from(Cents(balance): Cents) -> Self {
            Self {
                version: 2,
                balance,
            }
        }
    }
    let (_server, client) = &setup();
    let after = update(
        client,
        r#"{"NEW":0,"version":1,"balance":5}"#,
        |it: &mut Cents| it.0 -= 100,
    );
    assert_eq!(after.unwrap(), r#"{"NEW":0,"version":2,"balance":400}"#);

    #[derive(Default, Deserialize, Serialize)]
    #[serde(untagged)]
    enum Payment {
        Paid {
            receipt: u8,
        },
        Pending {
            amount: u8,
        },
        Failed {
            error: u8,
        },
        #[default]
        None,
    }
    let fail = |it: &mut Payment| *it = Payment::Failed { error: 7 };
    assert_eq!(
        update(client, r#"{"receipt":1,"amount":5}"#, fail).unwrap(),
        r#"{"error":7}"#
    );
}

#[test]
fn default_that_is_a_time_is_stored_with_the_next_change() {
    #[derive(Default, Deserialize, Serialize)]
    struct Visitor {
        #[serde(default = "today")]
        first_seen: String,
    }
    fn today() -> String {
        "2027-01-09".into()
    }

    let (_server, client) = &setup();
    let add = |it: &mut BTreeMap<u8, Option<Visitor>>| drop(it.insert(2, None));
    assert!(
        update(client, r#"{"1":{}}"#, add)
            .unwrap()
            .contains(&today())
    );
}

#[test]
fn elements_of_a_set_are_reviewed_in_any_order() {
    #[derive(Deserialize, Serialize, PartialEq, Eq, PartialOrd, Ord)]
    #[serde(tag = "type")]
    enum Item {
        Plain {
            id: u8,
            currency: Currency,
        },
        Noted {
            id: u8,
            currency: Currency,
            note: u8,
        },
    }
    let (_server, client) = &setup();
    let clear = |it: &mut BTreeSet<Item>| it.clear();
    let noted = r#"{"note":5,"type":"Noted","id":2,"currency":"Euro"}"#;
    let plain = r#""type": "Plain", "id": 1, "currency": "Unknown""#;
    assert!(update(client, &format!("[{noted},{{{plain}}}]"), clear).is_ok());
    assert!(update(client, &format!(r#"[{noted},{{{plain},"note":7}}]"#), clear).is_err());
    assert!(
        update(
            client,
            r#"["Unknown","NEW"]"#,
            |_: &mut BTreeSet<Currency>| {}
        )
        .is_err()
    );
}

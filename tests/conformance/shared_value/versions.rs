//! Two versions of a type share a value. Neither loses what only the other one knows.

use serde::de::DeserializeOwned;
use serde_json::value::RawValue;

use super::*;

trait Data: Serialize + DeserializeOwned + Default {}

impl<T: Serialize + DeserializeOwned + Default> Data for T {}

#[derive(Default, Deserialize, Serialize)]
struct Old {
    n: u64,
}

/// Has gained a field, and then followed the hint.
#[derive(Default, Deserialize, Serialize)]
struct Gained {
    n: u64,
    x: Option<Box<RawValue>>,
    y: u64,
}

#[derive(Default, Deserialize, Serialize)]
struct GainedWithDefault {
    n: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    x: Option<Box<RawValue>>,
    #[serde(default, skip_serializing_if = "is_zero")]
    y: u64,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// Has lost its only field, and then followed the hint to discard it.
#[derive(Default, Deserialize, Serialize)]
struct Removed {}

#[derive(Default, Deserialize, Serialize)]
struct Discarded {
    #[serde(default, skip_serializing, rename = "n")]
    _n: u64,
}

/// Has renamed its field, and then followed the hint.
#[derive(Default, Deserialize, Serialize)]
struct Renamed {
    count: u64,
}

#[derive(Default, Deserialize, Serialize)]
struct RenamedInRustOnly {
    #[serde(rename = "n")]
    count: u64,
}

/// Gives an update something to change beside `inner`.
#[derive(Default, Deserialize, Serialize)]
struct Outer<T> {
    visits: u64,
    inner: T,
}

#[derive(Default, Deserialize, Serialize)]
enum Variant<T> {
    #[default]
    Idle,
    Newtype(T),
    Struct {
        field: T,
    },
}

/// An unknown field that any conversion would change.
const ADDED: &str = r#"{"n":1,"x":[19876543210987654321, 1.10e400,"\u00e9"]}"#;
const PLAIN: &str = r#"{"n":1}"#;

/// Stores `json`, and updates it as a `T`. Returns what is stored then, or the hint of a refusal.
fn update<T: Data>(
    servers: &Standalone,
    json: &str,
    change: fn(&mut T),
) -> std::result::Result<String, String> {
    redis::Cmd::set(NAME, json)
        .exec(&mut servers.connection())
        .unwrap();
    let mut has_run = false;
    let result = value::<T>(servers).update(|value| {
        has_run = true;
        change(value);
    });
    if result.is_ok() {
        return Ok(stored(servers).unwrap());
    }
    let error = assert_err(result, InvalidData);
    assert!(!has_run && stored(servers).unwrap() == json, "{error}");
    Err(error.hint().unwrap().to_owned())
}

/// Updates `json` in every nested place. Returns the hint if all are refused, and otherwise asserts
/// that each becomes `expected`.
fn update_nested<T: Data>(servers: &Standalone, json: &str, expected: &str) -> Option<String> {
    type Update = fn(&Standalone, &str) -> std::result::Result<String, String>;
    fn visit<T: Data>(servers: &Standalone, json: &str) -> std::result::Result<String, String> {
        update::<Outer<T>>(servers, json, |outer| outer.visits += 1)
    }
    let places: [(&str, Update); 7] = [
        ("@", visit::<T>),
        ("@", visit::<Option<T>>),
        (r#"{"a":@}"#, visit::<BTreeMap<String, T>>),
        ("[@]", visit::<Vec<T>>),
        (r#"{"Newtype":@}"#, visit::<Variant<T>>),
        (r#"{"Struct":{"field":@}}"#, visit::<Variant<T>>),
        (r#"{"7":[@]}"#, visit::<BTreeMap<u8, Vec<Option<T>>>>),
    ];
    let hints = places.map(|(place, visit)| {
        let document = |visits, json| {
            format!(
                r#"{{"visits":{visits},"inner":{}}}"#,
                place.replace('@', json)
            )
        };
        let result = visit(servers, &document(1, json));
        result
            .map(|after| assert_eq!(after, document(2, expected)))
            .err()
    });
    assert!(hints.iter().all(|hint| *hint == hints[0]), "{hints:?}");
    hints[0].clone()
}

#[track_caller]
fn assert_advises(hint: Option<String>, advice: &str) {
    let hint = hint.expect("the update was not refused");
    let advice_at = hint.find(advice).unwrap_or_else(|| panic!("{hint}"));
    assert!(hint.find("set()").is_none_or(|at| at > advice_at), "{hint}");
}

#[test]
#[ignore = "long level"]
fn old_version_meets_an_added_field() {
    let servers = &Standalone::start();
    let kept = Ok(ADDED.replace(r#""n":1"#, r#""n":2"#));
    assert_eq!(update::<Old>(servers, ADDED, |it| it.n += 1), kept);
    let change = |it: &mut Option<Old>| it.as_mut().unwrap().n += 1;
    assert_eq!(update(servers, ADDED, change), kept);

    assert_advises(
        update_nested::<Old>(servers, ADDED, ""),
        "#[serde(default)]",
    );
    assert_eq!(
        update_nested::<GainedWithDefault>(servers, ADDED, ADDED),
        None
    );
}

#[test]
fn new_version_misses_an_added_field() {
    let servers = &Standalone::start();
    assert_advises(
        update::<Gained>(servers, PLAIN, |_| {}).err(),
        "#[serde(default)]",
    );
    let after = update::<GainedWithDefault>(servers, PLAIN, |it| it.y = 5);
    assert_eq!(after.unwrap(), r#"{"n":1,"y":5}"#);

    assert_advises(
        update_nested::<Gained>(servers, PLAIN, ""),
        "#[serde(default)]",
    );
    assert_eq!(
        update_nested::<GainedWithDefault>(servers, PLAIN, PLAIN),
        None
    );
}

#[test]
fn new_version_meets_a_removed_field() {
    let servers = &Standalone::start();
    let json = r#"{"visits":1,"inner":null,"n":1}"#;
    let after = update::<Outer<()>>(servers, json, |it| it.visits += 1);
    assert_eq!(after.unwrap(), r#"{"visits":2,"inner":null,"n":1}"#);

    assert_advises(
        update_nested::<Removed>(servers, PLAIN, ""),
        "#[serde(skip_serializing)]",
    );
    assert_eq!(update_nested::<Discarded>(servers, PLAIN, "{}"), None);
}

#[test]
fn new_version_meets_a_renamed_field() {
    let servers = &Standalone::start();
    assert_advises(
        update::<Renamed>(servers, PLAIN, |_| {}).err(),
        "#[serde(rename)]",
    );
    let after = update::<RenamedInRustOnly>(servers, PLAIN, |it| it.count += 1);
    assert_eq!(after.unwrap(), r#"{"n":2}"#);

    assert_advises(
        update_nested::<Renamed>(servers, PLAIN, ""),
        "#[serde(rename)]",
    );
    assert_eq!(
        update_nested::<RenamedInRustOnly>(servers, PLAIN, PLAIN),
        None
    );
}

#[test]
fn outermost_collection_or_enum_has_only_nested_fields() {
    let servers = &Standalone::start();
    for hint in [
        update::<Vec<Old>>(servers, &format!("[{ADDED}]"), |_| {}),
        update::<BTreeMap<String, Old>>(servers, &format!(r#"{{"x":{ADDED}}}"#), |_| {}),
        update::<Variant<Old>>(servers, &format!(r#"{{"Newtype":{ADDED}}}"#), |_| {}),
        update::<Variant<u8>>(servers, r#"{"Struct":{"field":1,"x":2}}"#, |_| {}),
        update::<Variant<u8>>(servers, r#"{"Struct":{"field":1,"Struct":2}}"#, |_| {}),
    ] {
        assert_advises(hint.err(), "#[serde(default)]");
    }
    let unknown = update::<Variant<u8>>(servers, r#"{"Added":1}"#, |_| {});
    assert_advises(unknown.err(), "variant");
}

#[test]
fn field_that_a_type_writes_but_does_not_read_is_its_own() {
    #[derive(Default, Deserialize, Serialize)]
    #[serde(tag = "type")]
    struct Derived {
        n: u64,
        #[serde(skip_deserializing)]
        total: u64,
    }

    let servers = &Standalone::start();
    let json = r#"{"type":"Derived","n":1,"total":0}"#;
    assert_eq!(update_nested::<Derived>(servers, json, json), None);
    let after = update::<Derived>(servers, json, |it| it.total = 7);
    assert_eq!(after.unwrap(), json.replace(":0", ":7"));
}

#[test]
fn set_or_a_value_that_is_no_object_replaces_everything() -> TestResult {
    let servers = &Standalone::start();
    assert_eq!(
        update::<Option<Old>>(servers, ADDED, |it| *it = None)?,
        "null"
    );
    update::<Old>(servers, ADDED, |_| {})?;
    value(servers).set(&Old { n: 1 })?;
    assert_eq!(stored(servers).unwrap(), PLAIN);
    Ok(())
}

#[test]
fn outer_fields_keep_their_order_and_their_bytes() {
    #[derive(Default, Deserialize, Serialize)]
    struct Gift {
        count: u64,
        price: f64,
        #[serde(default)]
        added: bool,
    }

    let servers = &Standalone::start();
    let json = "{\n  \"$type\": \"gift\",\n  \"price\": 1.50,\n  \"count\": 1\n}";
    let after = update::<Gift>(servers, json, |it| it.count += 1);
    assert_eq!(after.unwrap(), json.replace("1\n", "2,\"added\":false\n"));
}

#[test]
fn refusal_names_the_field_and_a_remedy_but_no_data() {
    let servers = &Standalone::start();
    let message = |json: &[u8]| {
        let set = redis::Cmd::set(NAME, json);
        set.exec(&mut servers.connection()).unwrap();
        let value = value::<Outer<Vec<BTreeMap<String, Old>>>>(servers);
        assert_err(value.update(|it| it.visits += 1), InvalidData).to_string()
    };
    let nested = message(br#"{"visits":1,"inner":[{"s3cret":{"n":1,"color":"s3cret"}}]}"#);
    assert!(
        nested.contains("\"color\"") && nested.contains("(line 1, column 39)"),
        "{nested}"
    );
    assert!(nested.contains("#[serde(default)]") && !nested.contains("s3cret"));
    assert!(message(br#"{"visits":1,"inner":null}"#).contains("make that field an Option"));
    assert!(message(b"{\"visits\":1,\"inner\":[],\"x\":\"caf\xe9\"}").contains("write UTF-8"));
}

#[test]
fn float_that_would_read_back_as_none_is_refused() -> TestResult {
    let servers = &Standalone::start();
    let value = value::<Vec<Option<f64>>>(servers);
    value.set(&vec![None])?;
    for number in [f64::NAN, f64::INFINITY] {
        assert_err(value.set(&vec![Some(number)]), InvalidData);
        assert_err(value.update(|it| it[0] = Some(number)), InvalidData);
    }
    assert_eq!(stored(servers).unwrap(), "[null]");
    Ok(())
}

#[test]
fn random_default_is_stored_with_the_next_change() -> TestResult {
    #[derive(Default, Deserialize, Serialize)]
    struct Identified {
        #[serde(default = "random_id")]
        id: u128,
    }
    fn random_id() -> u128 {
        fastrand::u128(..)
    }

    let servers = &Standalone::start();
    servers.query::<()>(r#"SET stock {"visits":1,"inner":{}}"#);
    let value = value::<Outer<Identified>>(servers);
    let id = value.update(|it| {
        it.visits += 1;
        it.inner.id
    })?;
    assert_eq!(value.get()?.inner.id, id);
    Ok(())
}

#[test]
fn float_keys_hide_no_field() {
    #[derive(Deserialize, Serialize, PartialEq, Eq, PartialOrd, Ord)]
    #[serde(from = "f64", into = "f64")]
    #[derive(Clone)]
    struct Price(u64);

    impl From<f64> for Price {
        fn from(price: f64) -> Self {
            Self(price.to_bits())
        }
    }

    impl From<Price> for f64 {
        fn from(price: Price) -> Self {
            Self::from_bits(price.0)
        }
    }

    type Book = BTreeMap<Price, Old>;
    let servers = &Standalone::start();
    let json = r#"{"1.5":{"n":3}}"#;
    assert_eq!(update_nested::<Book>(servers, json, json), None);
    assert!(update_nested::<Book>(servers, r#"{"1.5":{"n":3,"x":4}}"#, "").is_some());
    let json = format!(r#"{{"visits":1,"inner":{json},"x":4}}"#);
    let after = update::<Outer<Book>>(servers, &json, |it| it.visits += 1);
    assert_eq!(after.unwrap(), json.replacen(":1", ":2", 1));

    // Neither a field that is only read nor another spelling of a key is unknown.
    #[derive(Default, Deserialize, Serialize)]
    struct Account {
        book: Book,
        #[serde(default, skip_serializing)]
        bonus: u32,
        total: u32,
    }
    let json = r#"{"book":{"2.50":{"n":3}},"bonus":10,"total":1}"#;
    let after = update::<Account>(servers, json, |it| it.total += it.bonus);
    assert_eq!(after.unwrap(), r#"{"book":{"2.5":{"n":3}},"total":11}"#);
}

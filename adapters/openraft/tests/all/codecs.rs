//! Common serde attributes work with MessagePack, and cannot make a Bincode log unreadable.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    fmt,
    io::Cursor,
    net::IpAddr,
};

use hardlog::fs::sim::SimFs;
use hardlog_openraft::{
    Bincode, BoxError, Codec, Error, MessagePack, ValueKind, v0_9,
    v0_10::{Codecs, LogStore},
};
use openraft::{
    EntryPayload, RaftLogReader,
    entry::RaftEntry,
    storage::{IOFlushed, RaftLogStorage},
    type_config::alias::{EntryOf, VoteOf},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    log::id,
    now,
    power_cuts::{open, options},
};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Command {
    Put {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        ttl: Option<u64>,
    },
    Tagged(Tagged),
    Flat {
        #[serde(flatten)]
        rest: BTreeMap<String, u64>,
    },
    Json(serde_json::Value),
    Patch(HashMap<u64, Option<Option<u64>>>),
    Flag(Option<()>),
    Remove(HashSet<u64>),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "op")]
enum Tagged {
    Route { to: BTreeMap<u64, IpAddr> },
    Update { name: Option<Option<String>>, value: Option<serde_json::Value> },
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

openraft::declare_raft_types!(C: D = Command, R = ());
openraft09::declare_raft_types!(Config09: D = Command, R = ());

fn commands() -> [Command; 5] {
    [
        Command::Tagged(Tagged::Update { name: Some(None), value: Some(serde_json::Value::Null) }),
        Command::Put { ttl: None },
        Command::Tagged(Tagged::Route { to: [(1, [127, 0, 0, 1].into())].into() }),
        Command::Flat { rest: [("a".to_owned(), 1)].into() },
        Command::Json(serde_json::json!({"a": [1, null, 2.5]})),
    ]
}

fn append<K: Codecs<C>>(disk: &SimFs, command: &Command) -> std::io::Result<()> {
    let entry = EntryOf::<C>::new_normal(id(1, 1, 0), command.clone());
    now(LogStore::<C, K>::inline(open(disk)).append([entry], IOFlushed::noop()))
}

#[test]
fn message_pack_stores_common_serde_shapes() {
    for command in commands() {
        let disk = SimFs::new(1);
        LogStore::<C, MessagePack>::check(&command).unwrap();
        append::<MessagePack>(&disk, &command).unwrap();
        let mut store = LogStore::<C, MessagePack>::open(open(&disk)).unwrap();
        let read = now(now(store.get_log_reader()).try_get_log_entries(..)).unwrap();
        assert!(matches!(&read[0].payload, EntryPayload::Normal(found) if *found == command));
    }
}

#[test]
fn a_deeply_nested_command_that_passes_the_check_can_be_appended() {
    let test = || {
        for depth in 999..1030 {
            let nested = (0..depth).fold(serde_json::Value::Null, |inner, _| vec![inner].into());
            let command = Command::Json(nested);
            let is_accepted = LogStore::<C, MessagePack>::check(&command).is_ok();
            if is_accepted {
                append::<MessagePack>(&SimFs::new(1), &command).unwrap();
            }
            assert_eq!(is_accepted, depth <= 1000, "{depth}");
        }
    };
    std::thread::Builder::new().stack_size(64 << 20).spawn(test).unwrap().join().unwrap();
}

#[test]
fn bincode_rejects_unsupported_serde_shapes_before_they_are_written() {
    for command in commands() {
        let disk = SimFs::new(1);
        assert!(LogStore::<C, Bincode>::check(&command).is_err());
        let error = append::<Bincode>(&disk, &command).unwrap_err();
        assert!(error.to_string().contains("MessagePack"), "{error}");
        assert_eq!(open(&disk).last_id(), None);

        assert!(v0_9::LogStore::<Config09, Bincode>::check(&command).is_err());
        let payload = openraft09::EntryPayload::Normal(command);
        let entry = openraft09::Entry { log_id: openraft09::LogId::default(), payload };
        assert!(v0_9::LogStore::<Config09, Bincode>::encode(&entry).is_err());
        v0_9::LogStore::<Config09, MessagePack>::encode(&entry).unwrap();
    }
}

/// Without `version`, bincode reads the length of `data` as the version, and the first byte of
/// `data` as its length. That succeeds for this value, so decoding alone does not reveal the
/// omission.
#[test]
fn bincode_rejects_an_omitted_field_even_if_the_bytes_decode() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Blob {
        #[serde(default, skip_serializing_if = "is_zero")]
        version: u64,
        data: Vec<u8>,
    }
    fn is_zero(version: &u64) -> bool {
        *version == 0
    }
    let nested = |version| BTreeMap::from([(1, Some(Blob { version, data: vec![2, 7, 7] }))]);
    let error = Bincode::encode(&nested(0)).unwrap_err();
    assert!(error.to_string().contains("`version`"), "{error}");
    let decode = <Bincode as Codec<BTreeMap<u64, Option<Blob>>>>::decode;
    assert_eq!(decode(&Bincode::encode(&nested(1)).unwrap()).unwrap(), nested(1));
}

#[test]
fn the_wrong_codec_is_detected_at_open() {
    fn check<Right: Codecs<C>, Wrong: Codecs<C> + v0_9::Codecs<Config09>>(name: &str) {
        let disk = SimFs::new(1);
        append::<Right>(&disk, &Command::Put { ttl: Some(1) }).unwrap();
        for expected in [ValueKind::Entry(0), ValueKind::Vote] {
            let error = LogStore::<C, Wrong>::open(open(&disk)).unwrap_err();
            let Error::CodecMismatch { what, stored, .. } = error else { panic!("{error}") };
            assert!(what == expected && stored.starts_with(name), "{what}: {stored}");
            assert!(v0_9::LogStore::<Config09, Wrong>::open(open(&disk)).is_err());
            LogStore::<C, Right>::open(open(&disk)).unwrap();
            now(LogStore::<C, Right>::inline(open(&disk)).save_vote(&VoteOf::<C>::new(7, 1)))
                .unwrap();
        }
    }
    check::<Bincode, MessagePack>("Bincode");
    check::<MessagePack, Bincode>("MessagePack");
}

#[test]
fn the_message_pack_format_is_stable_and_strict() {
    let stored = b"\x82\xa9leader_id\x82\xa4term\x07\xa7node_id\x01\xa9committed\xc3";
    let vote = VoteOf::<C>::new_committed(7, 1);
    let decode = <MessagePack as Codec<VoteOf<C>>>::decode;
    assert_eq!(MessagePack::encode(&vote).unwrap(), stored);
    assert_eq!(decode(stored).unwrap(), vote);
    assert!((0..stored.len()).all(|len| decode(&stored[..len]).is_err()));
    assert!(decode(&[&stored[..], &[0]].concat()).is_err());
    assert!(<MessagePack as Codec<String>>::decode(b"\xdb\xff\xff\xff\xff").is_err());
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Newtype(Option<Option<()>>);

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Shape {
    Unit,
    Newtype(Option<Newtype>),
    Tuple(Option<Newtype>, i64, f32),
    Struct { keyed: BTreeMap<Option<()>, Option<Newtype>>, text: Option<String> },
    Flat(Flat),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Flat {
    #[serde(flatten)]
    rest: BTreeMap<String, Option<Newtype>>,
}

#[test]
fn message_pack_preserves_nested_options_in_every_position() {
    type Value = (Vec<Option<Shape>>, [u16; 2], u128);
    let decode = <MessagePack as Codec<Value>>::decode;
    let inner = [None, Some(None), Some(Some(()))].map(|it| Some(Newtype(it)));
    for option in inner.into_iter().chain([None]) {
        let keyed = [(None, option.clone()), (Some(()), None)].into();
        let shapes = [
            Shape::Unit,
            Shape::Newtype(option.clone()),
            Shape::Tuple(option.clone(), i64::MIN, 0.5),
            Shape::Struct { keyed, text: Some("text".to_owned()) },
            Shape::Flat(Flat { rest: [("key".to_owned(), option)].into() }),
        ];
        // The first number has the bytes with which a nested option starts.
        let value = (shapes.map(Some).to_vec(), [0xD453, 1], u128::MAX);
        let bytes = MessagePack::encode(&value).unwrap();
        assert_eq!(decode(&bytes).unwrap(), value);
        assert!((0..bytes.len()).all(|len| decode(&bytes[..len]).is_err()));
        assert!(decode(&[&bytes[..], &[0]].concat()).is_err());
    }
    let stored = MessagePack::encode(&[None, Some(None), Some(Some(7))]).unwrap();
    assert_eq!(stored, b"\x93\xc0\xd4\x53\x01\x07");
    // Earlier releases, which use rmp-serde alone, must not misread it.
    assert!(rmp_serde::from_slice::<[Option<Option<u8>>; 3]>(&stored).is_err());
    assert!(rmp_serde::from_slice::<[Option<serde_json::Value>; 3]>(&stored).is_err());
}

/// The usual way to tell an absent field from a null.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(bound(deserialize = "T: Deserialize<'de>"))]
struct Nullable<T> {
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    field: Option<T>,
    nested: Option<Option<u8>>,
}

fn present<'de, T: Deserialize<'de>, D: serde::Deserializer<'de>>(
    from: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(from).map(Some)
}

#[test]
fn message_pack_is_never_worse_than_the_plain_encoding_of_earlier_releases() {
    fn compare<T>(fields: &[T])
    where
        T: Clone + fmt::Debug + PartialEq + Serialize + DeserializeOwned,
    {
        for field in fields.iter().cloned().map(Some).chain([None]) {
            for nested in [None, Some(None), Some(Some(1))] {
                let value = Nullable { field: field.clone(), nested };
                let plain = rmp_serde::to_vec_named(&value).unwrap();
                let earlier: Nullable<T> = rmp_serde::from_slice(&plain).unwrap();
                let bytes = MessagePack::encode(&value).unwrap();
                let decoded: Nullable<T> = MessagePack::decode(&bytes).unwrap();
                assert!(earlier != value || decoded == value, "{value:?} became {decoded:?}");
            }
        }
    }
    compare(&[None, Some(5_u32)]);
    compare(&[None, Some(None), Some(Some(5_u32))]);
    compare(&[None, Some(serde_json::Value::Null), Some(5.into())]);
    compare(&[serde_json::Value::Null, 5.into()]);
    compare(&[()]);
}

/// Decodes `Some(None)` and `Some(())` as `None`.
struct Json;

impl<T: Serialize + DeserializeOwned> Codec<T> for Json {
    fn encode(value: &T) -> Result<Vec<u8>, BoxError> {
        Ok(serde_json::to_vec(value)?)
    }

    fn decode(bytes: &[u8]) -> Result<T, BoxError> {
        Ok(serde_json::from_slice(bytes)?)
    }
}

#[test]
fn a_command_that_the_codec_would_change_fails_the_check_and_a_migration() {
    let patch = |value| Command::Patch((0..50).map(|key| (key, value)).collect());
    for (command, is_preserved) in [
        (patch(Some(None)), false),
        (Command::Flag(Some(())), false),
        (patch(Some(Some(1))), true),
        (Command::Remove((0..50).collect()), true),
    ] {
        LogStore::<C, Bincode>::check(&command).unwrap();
        LogStore::<C, MessagePack>::check(&command).unwrap();
        assert_eq!(LogStore::<C, Json>::check(&command).is_ok(), is_preserved);
        assert_eq!(v0_9::LogStore::<Config09, Json>::check(&command).is_ok(), is_preserved);

        let disk = SimFs::new(1);
        append::<Bincode>(&disk, &command).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let targets = ["0.10", "0.9"].map(|name| dir.path().join(name));
        let mut old = LogStore::<C, Bincode>::inline(open(&disk.kill_image()));
        let mut old_09 = v0_9::LogStore::<Config09, Bincode>::inline(open(&disk));
        let results = [
            now(LogStore::<C, Json>::migrate(&mut old, &targets[0], options())),
            now(v0_9::LogStore::<_, Json>::migrate(&mut old_09, &targets[1], options())),
        ];
        assert_eq!(targets.map(|target| target.exists()), [is_preserved; 2], "{results:?}");
        for error in results.into_iter().filter_map(Result::err) {
            assert!(error.to_string().contains("a different value"), "{error}");
        }
    }
}

#[test]
fn message_pack_stores_a_list_of_bytes_as_bytes_wherever_earlier_releases_can_read_that() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "op")]
    enum Tagged {
        Put { data: Vec<u8> },
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Untagged {
        Text(String),
        Data(Vec<u8>),
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Mixed {
        Byte(u8),
        Text(String),
    }
    fn stored_len<T: fmt::Debug + PartialEq + Serialize + DeserializeOwned>(value: &T) -> usize {
        let bytes = MessagePack::encode(value).unwrap();
        assert_eq!(<MessagePack as Codec<T>>::decode(&bytes).unwrap(), *value);
        assert_eq!(rmp_serde::from_slice::<T>(&bytes).unwrap(), *value);
        bytes.len()
    }
    // One list is valid UTF-8, and the other starts with the bytes of a nested option.
    let text = "é".repeat(500).into_bytes();
    for data in [[&[0xD4, 0x53], &text[2..]].concat(), text] {
        assert!(stored_len(&data) < 1010);
        assert!(stored_len(&(Some(data.clone()), vec![1_u8; 3])) < 1020);
        assert!(stored_len(&HashMap::from([(1, data.clone()), (2, data.clone())])) < 2020);
        stored_len(&Tagged::Put { data: data.clone() });
        stored_len(&Untagged::Data(data.clone()));
        let mixed = data.iter().map(|byte| Mixed::Byte(*byte)).chain([Mixed::Text("end".into())]);
        stored_len(&mixed.collect::<Vec<_>>());

        let nested = (data, Some(None::<u8>));
        let bytes = MessagePack::encode(&nested).unwrap();
        assert!(bytes.len() < 1010);
        assert_eq!(<MessagePack as Codec<(Vec<u8>, _)>>::decode(&bytes).unwrap(), nested);
    }
}

/// Passes a hash table to serde as one string, in the table's order.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(into = "(String, Option<()>)", from = "(String, Option<()>)")]
struct Labels(HashSet<String>, Option<()>);

impl From<Labels> for (String, Option<()>) {
    fn from(Labels(labels, flag): Labels) -> Self {
        // As in a compressed or checksummed encoding, the order also changes other bytes.
        let text = labels.into_iter().collect::<Vec<_>>().join(",");
        (format!("{}:{text}", &text[..1]), flag)
    }
}

impl From<(String, Option<()>)> for Labels {
    fn from((text, flag): (String, Option<()>)) -> Self {
        Self(text[2..].split(',').map(str::to_owned).collect(), flag)
    }
}

impl fmt::Display for Labels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

#[test]
fn the_check_accepts_an_encoding_that_varies_but_still_notices_a_change_beside_it() {
    openraft::declare_raft_types!(Labeled: D = Labels, R = ());
    for count in [2, 12].repeat(20) {
        let labels = |flag| Labels(('a'..).take(count).map(String::from).collect(), flag);
        LogStore::<Labeled, MessagePack>::check(&labels(Some(()))).unwrap();
        LogStore::<Labeled, Json>::check(&labels(None)).unwrap();
        LogStore::<Labeled, Json>::check(&labels(Some(()))).unwrap_err();
    }
}

#[test]
fn an_integer_is_a_leader_id() {
    use hardlog_openraft::LeaderTag;

    assert_eq!(7_u64.to_header(), Some((7, 0)));
    assert_eq!(u64::from_header(7, 0), Some(7));
    assert_eq!((u64::from_header(7, 1), u8::from_header(256, 0)), (None, None));
    assert_eq!((-1_i64).to_header(), None);
}

/// The rows of the table in the documentation of `Codec`, for `MessagePack` and `Bincode`.
#[test]
fn each_change_to_a_command_type_has_the_documented_result() {
    #[derive(Serialize, Deserialize)]
    enum Old {
        Deposit(u64),
        Withdraw { amount: u64, fee: Option<u64> },
    }
    /// Decodes an old command as the enum with these variants, and compares its `Debug` output.
    macro_rules! results {
        ($expected:literal; $($variants:tt)*) => {{
            #[derive(Debug, Serialize, Deserialize)]
            enum New { $($variants)* }
            let old = Old::Withdraw { amount: 1, fee: Some(1) };
            let decoded: [Result<New, _>; 2] = [
                MessagePack::decode(&MessagePack::encode(&old).unwrap()),
                Bincode::decode(&Bincode::encode(&old).unwrap()),
            ];
            decoded.map(|new| match new {
                Ok(new) if format!("{new:?}") == $expected => "same",
                Ok(_) => "wrong",
                Err(_) => "error",
            })
        }};
    }
    let found = [
        results!("Withdraw { amount: 1, fee: Some(1) }";
            Deposit(u64), Withdraw { amount: u64, fee: Option<u64> }, Refund),
        results!("Withdraw { amount: 1, fee: Some(1) }"; Deposit(u64),
            Refund { amount: u64, fee: Option<u64> }, Withdraw { amount: u64, fee: Option<u64> }),
        results!("Take { amount: 1, fee: Some(1) }";
            Deposit(u64), Take { amount: u64, fee: Option<u64> }),
        results!("Withdraw { amount: 1, fee: Some(1), note: None }";
            Deposit(u64), Withdraw { amount: u64, fee: Option<u64>, note: Option<u8> }),
        results!("Withdraw { amount: 1 }"; Deposit(u64), Withdraw { amount: u64 }),
        results!("Withdraw { amount: 1, cost: Some(1) }";
            Deposit(u64), Withdraw { amount: u64, cost: Option<u64> }),
        results!("Withdraw { amount: 1, fee: Some(1) }";
            Deposit(u64), Withdraw { amount: i64, fee: Option<u64> }),
    ];
    let documented = [
        ["same", "same"],
        ["same", "wrong"],
        ["error", "same"],
        ["same", "error"],
        ["same", "error"],
        ["wrong", "same"],
        ["same", "wrong"],
    ];
    assert_eq!(found, documented);
}

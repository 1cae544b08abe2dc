//! Tests the table against `BTreeMap`, and the sharing of its nodes.

use std::collections::BTreeMap;

use super::*;
use crate::fs::sim::Rng;

/// A key and a segment.
type Pair = (Index, SegmentId);

impl Item for Pair {
    fn key(&self) -> Index {
        self.0
    }

    fn segment(&self) -> Option<SegmentId> {
        Some(self.1)
    }
}

fn assert_same(table: &Table<Pair>, model: &BTreeMap<Index, SegmentId>, key: Index) {
    let pair = |(&key, &segment): (&Index, &SegmentId)| (key, segment);
    assert!(table.iter().copied().eq(model.iter().map(pair)));
    assert!(table.iter_from(key).copied().eq(model.range(key..).map(pair)));
    assert!(table.in_segment(2).copied().eq(model.iter().map(pair).filter(|item| item.1 == 2)));
    assert_eq!(table.at_or_before(key).copied(), model.range(..=key).next_back().map(pair));
    assert_eq!(table.at_or_after(key).copied(), model.range(key..).next().map(pair));
    assert_eq!(table.last().copied(), model.last_key_value().map(pair));
    assert_eq!(table.oldest(), model.values().min().copied());
    assert_eq!(table.is_empty(), model.is_empty());
}

#[test]
fn the_table_and_its_earlier_clones_agree_with_a_map() {
    const KEYS: usize = 1000;
    for seed in 0..hardlog_effort::budget(3, 100) {
        println!("seed {seed}");
        let mut rng = Rng::new(seed);
        let mut random = |limit| rng.below(limit) as u64;
        let mut table = Table::default();
        let mut model = BTreeMap::new();
        for _ in 0..60 {
            let earlier = (random(2) == 0).then(|| (table.clone(), model.clone()));
            let from = random(KEYS);
            let mut keys = from..=from + random(KEYS / 5);
            match random(10) {
                0..6 => {
                    let segment = random(8);
                    keys.clone().for_each(|key| table.insert((key, segment)));
                    model.extend(keys.map(|key| (key, segment)));
                }
                6 => {
                    table.release_before(2, &mut ReleasedNodes::default());
                    model.retain(|_, segment| *segment >= 2);
                }
                _ => {
                    keys = match random(3) {
                        0 => 0..=from / 4,
                        1 => from..=Index::MAX,
                        _ => keys,
                    };
                    table.remove(keys.clone());
                    model.retain(|key, _| !keys.contains(key));
                }
            }
            assert_same(&table, &model, random(KEYS));
            if let Some((table, model)) = earlier {
                assert_same(&table, &model, random(KEYS));
            }
        }
    }
}

#[test]
fn the_extreme_keys_are_valid() {
    let model = BTreeMap::from([(0, 1), (Index::MAX, 2)]);
    let table: Table<Pair> = model.clone().into_iter().collect();
    assert_same(&table, &model, 0);
    assert_same(&table, &model, Index::MAX);
}

fn own_node_count(node: &Arc<Node<Pair>>) -> usize {
    match &node.content {
        _ if Arc::strong_count(node) > 1 => 0,
        Content::Leaf(_) => 1,
        Content::Branch(all) => 1 + all.iter().map(|it| own_node_count(&it.node)).sum::<usize>(),
    }
}

#[test]
fn a_change_copies_only_a_few_nodes() {
    let table: Table<Pair> = (0..5000).map(|key| (key, 1)).collect();
    let changes: [fn(&mut Table<Pair>); 4] = [
        |table| table.insert((5000, 1)),
        |table| table.insert((77, 2)),
        |table| table.remove(0..=2000),
        |table| table.remove(1000..=4000),
    ];
    for change in changes {
        let mut changed = table.clone();
        change(&mut changed);
        let count = own_node_count(changed.root.as_ref().unwrap());
        assert!((1..8).contains(&count), "{count}");
    }
}

#[test]
fn tables_still_share_their_nodes_after_a_release() {
    let mut one: Table<Pair> = (0..1000).map(|key| (key, key % 3)).collect();
    let mut other = one.clone();
    let mut done = ReleasedNodes::default();
    one.release_before(1, &mut done);
    other.release_before(1, &mut done);
    assert_eq!(one.oldest(), Some(1));
    assert!(Arc::ptr_eq(&one.root.unwrap(), &other.root.unwrap()));
}

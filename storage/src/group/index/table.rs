//! An ordered table that versions of the index share: a copy-on-write B-tree.
//!
//! ```text
//!   version 7 ─▶ root ─┬─▶ leaf ◀─┬─ root ◀─ version 8
//!                      ╰─▶ leaf   ╰─▶ leaf with one more item
//! ```
//!
//! A clone takes constant time. A change copies only the shared nodes on the path to its items, so
//! older versions cost logarithmic memory each.
//!
//! Nodes are removed when they become empty, and are never merged. Logs mostly lose items at their
//! ends, which leaves the other nodes full.
//!
//! INVARIANT: no node is empty, and the keys increase strictly from left to right.

use std::{
    collections::HashMap,
    fmt,
    ops::{Range, RangeInclusive},
    sync::Arc,
};

use crate::{entry::Index, layout::SegmentId};

/// The most items or children of a node. A larger node makes each change copy more.
const NODE_LEN: usize = 16;

/// An item of a [`Table`].
pub(super) trait Item: Clone {
    /// The first log index that the item describes.
    fn key(&self) -> Index;

    /// The segment that the item keeps open, if any.
    fn segment(&self) -> Option<SegmentId> {
        None
    }
}

/// Items in the order of their keys. A clone is an immutable snapshot.
#[derive(Clone)]
pub(super) struct Table<T> {
    root: Option<Arc<Node<T>>>,
}

#[derive(Clone)]
struct Node<T> {
    /// The oldest segment of any item in this subtree, or `SegmentId::MAX`.
    oldest: SegmentId,
    content: Content<T>,
}

#[derive(Clone)]
enum Content<T> {
    Leaf(Vec<T>),
    Branch(Vec<Child<T>>),
}

#[derive(Clone)]
struct Child<T> {
    /// The lowest key in the subtree.
    key: Index,
    node: Arc<Node<T>>,
}

/// The results of [`Table::release_before`] for one segment, by the address of the original node.
/// Tables that shared a node then share its replacement too.
pub(super) struct ReleasedNodes<T>(HashMap<*const Node<T>, Replacement<T>>);

struct Replacement<T> {
    /// Keeps the address from being reused.
    _original: Arc<Node<T>>,
    node: Option<Arc<Node<T>>>,
}

impl<T: Item> Table<T> {
    pub(super) const fn is_empty(&self) -> bool {
        self.root.is_none()
    }

    /// Returns the oldest segment of any item.
    pub(super) fn oldest(&self) -> Option<SegmentId> {
        self.root.as_ref().map(|root| root.oldest).filter(|&id| id != SegmentId::MAX)
    }

    pub(super) fn first(&self) -> Option<&T> {
        self.at_or_after(0)
    }

    #[inline]
    pub(super) fn last(&self) -> Option<&T> {
        let mut node = self.root.as_deref()?;
        loop {
            match &node.content {
                Content::Leaf(items) => return items.last(),
                Content::Branch(children) => node = &children.last()?.node,
            }
        }
    }

    /// Returns the last item whose key is at most `key`.
    #[inline]
    pub(super) fn at_or_before(&self, key: Index) -> Option<&T> {
        let mut node = self.root.as_deref()?;
        loop {
            match &node.content {
                Content::Leaf(items) => return items[..count_up_to(items, key)].last(),
                Content::Branch(children) => node = &children[child_for(children, key)].node,
            }
        }
    }

    /// Returns the first item whose key is at least `key`.
    #[inline]
    pub(super) fn at_or_after(&self, key: Index) -> Option<&T> {
        self.root.as_ref()?.slice_from(key, SegmentId::MAX).first()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &T> {
        self.iter_from(0)
    }

    /// Returns the items whose keys are at least `key`.
    pub(super) fn iter_from(&self, key: Index) -> impl Iterator<Item = &T> {
        self.leaves(key, SegmentId::MAX).flatten()
    }

    /// Returns the number of items with these keys. It visits their leaves, but not each item.
    pub(super) fn count_in(&self, keys: Range<Index>) -> u64 {
        let leaves = self.leaves(keys.start, SegmentId::MAX);
        let counts = leaves.map(|items| items.partition_point(|item| item.key() < keys.end) as u64);
        counts.take_while(|count| *count > 0).sum()
    }

    /// Returns the items of `segment`. This skips the subtrees that have only newer segments.
    pub(super) fn in_segment(&self, segment: SegmentId) -> impl Iterator<Item = &T> {
        self.leaves(0, segment).flatten().filter(move |item| item.segment() == Some(segment))
    }

    /// Returns the items from `key` on, of the leaves whose oldest segment is at most `segment`.
    fn leaves(&self, key: Index, segment: SegmentId) -> impl Iterator<Item = &[T]> {
        let mut from = Some(key);
        std::iter::from_fn(move || {
            let items = self.root.as_ref()?.slice_from(from?, segment);
            from = items.last()?.key().checked_add(1);
            Some(items)
        })
    }

    /// Inserts `item`, replacing the item with the same key.
    pub(super) fn insert(&mut self, item: T) {
        let is_append = self.last().is_none_or(|last| last.key() < item.key());
        let Some(root) = &mut self.root else {
            self.root = Node::new(Content::Leaf(vec![item]));
            return;
        };
        if let Some(right) = insert(root, item, is_append) {
            let left = Child::of(Arc::clone(root));
            self.root = Node::new(Content::Branch(vec![left, right]));
        }
    }

    /// Removes the items whose keys are in `keys`. If there are none, nothing is copied.
    pub(super) fn remove(&mut self, keys: RangeInclusive<Index>) {
        let has_any = self.at_or_after(*keys.start()).is_some_and(|it| it.key() <= *keys.end());
        if has_any && let Some(root) = &mut self.root {
            if !remove(root, &keys) {
                self.root = None;
            }
            self.shrink_root();
        }
    }

    /// Like [`Self::remove`], for a half-open range.
    pub(super) fn remove_range(&mut self, keys: Range<Index>) {
        if !keys.is_empty() {
            self.remove(keys.start..=keys.end - 1);
        }
    }

    /// Removes the items of the segments before `oldest`.
    pub(super) fn release_before(&mut self, oldest: SegmentId, done: &mut ReleasedNodes<T>) {
        self.root = self.root.as_ref().and_then(|root| done.release(root, oldest));
        self.shrink_root();
    }

    /// Replaces a root that has only one child with that child.
    fn shrink_root(&mut self) {
        while let Some(Node { content: Content::Branch(children), .. }) = self.root.as_deref()
            && let [only] = &children[..]
        {
            self.root = Some(Arc::clone(&only.node));
        }
    }
}

/// Inserts `item` into a subtree. Returns the new right sibling of `node` if that was split.
fn insert<T: Item>(node: &mut Arc<Node<T>>, item: T, is_append: bool) -> Option<Child<T>> {
    let node = Arc::make_mut(node);
    let right = match &mut node.content {
        Content::Leaf(items) => {
            let at = count_up_to(items, item.key());
            match items[..at].last_mut().filter(|old| old.key() == item.key()) {
                Some(old) => {
                    *old = item;
                    None
                }
                None => insert_or_split(items, at, item, is_append).map(Content::Leaf),
            }
        }
        Content::Branch(children) => {
            let at = child_for(children, item.key());
            let child = &mut children[at];
            child.key = child.key.min(item.key());
            insert(&mut child.node, item, is_append)
                .and_then(|right| insert_or_split(children, at + 1, right, is_append))
                .map(Content::Branch)
        }
    };
    node.oldest = node.content.oldest();
    right.and_then(Node::new).map(Child::of)
}

/// Inserts `item` at position `at`, and splits off the right part if there are then too many. An
/// append leaves the left part full.
fn insert_or_split<T: Item>(
    items: &mut Vec<T>,
    at: usize,
    item: T,
    is_append: bool,
) -> Option<Vec<T>> {
    items.reserve_exact(1);
    items.insert(at, item);
    debug_assert!(
        items.is_sorted_by(|a, b| a.key() < b.key()),
        "key {} is out of order at position {at}",
        items[at].key()
    );
    if items.len() <= NODE_LEN {
        return None;
    }
    let right = items.split_off(if is_append { NODE_LEN } else { NODE_LEN / 2 });
    items.shrink_to_fit();
    Some(right)
}

/// Removes `keys` from a subtree. Returns whether any items remain in it.
fn remove<T: Item>(node: &mut Arc<Node<T>>, keys: &RangeInclusive<Index>) -> bool {
    let node = Arc::make_mut(node);
    match &mut node.content {
        Content::Leaf(items) => items.retain(|item| !keys.contains(&item.key())),
        Content::Branch(children) => {
            // Only the first and the last affected child can have other keys too.
            let first = child_for(children, *keys.start());
            let last = child_for(children, *keys.end());
            for at in (first..=last).rev() {
                let child = &mut children[at];
                if (at == first || at == last) && remove(&mut child.node, keys) {
                    child.key = child.node.key();
                } else {
                    children.remove(at);
                }
            }
        }
    }
    node.oldest = node.content.oldest();
    node.content.first_key().is_some()
}

/// Returns the number of items whose keys are at most `key`.
fn count_up_to<T: Item>(items: &[T], key: Index) -> usize {
    items.partition_point(|item| item.key() <= key)
}

/// Returns the position of the child in which `key` belongs.
fn child_for<T: Item>(children: &[Child<T>], key: Index) -> usize {
    count_up_to(children, key).saturating_sub(1)
}

impl<T: Item> Node<T> {
    /// Returns `None` if `content` is empty.
    fn new(content: Content<T>) -> Option<Arc<Self>> {
        content.first_key()?;
        Some(Arc::new(Self { oldest: content.oldest(), content }))
    }

    fn key(&self) -> Index {
        self.content.first_key().expect("no node is empty")
    }

    /// Returns the items from `key` on in the first leaf that has any, among the leaves whose
    /// oldest segment is at most `segment`.
    fn slice_from(&self, key: Index, segment: SegmentId) -> &[T] {
        match &self.content {
            _ if self.oldest > segment => &[],
            Content::Leaf(items) => &items[items.partition_point(|item| item.key() < key)..],
            Content::Branch(children) => children[child_for(children, key)..]
                .iter()
                .map(|child| child.node.slice_from(key, segment))
                .find(|items| !items.is_empty())
                .unwrap_or_default(),
        }
    }
}

impl<T: Item> Content<T> {
    fn first_key(&self) -> Option<Index> {
        match self {
            Self::Leaf(items) => items.first().map(Item::key),
            Self::Branch(children) => children.first().map(Item::key),
        }
    }

    fn oldest(&self) -> SegmentId {
        let oldest = match self {
            Self::Leaf(items) => items.iter().filter_map(Item::segment).min(),
            Self::Branch(children) => children.iter().map(|child| child.node.oldest).min(),
        };
        oldest.unwrap_or(SegmentId::MAX)
    }
}

impl<T: Item> Child<T> {
    fn of(node: Arc<Node<T>>) -> Self {
        Self { key: node.key(), node }
    }
}

impl<T: Item> Item for Child<T> {
    fn key(&self) -> Index {
        self.key
    }
}

impl<T: Item> ReleasedNodes<T> {
    /// Returns the subtree `node` without the items of the segments before `oldest`.
    fn release(&mut self, node: &Arc<Node<T>>, oldest: SegmentId) -> Option<Arc<Node<T>>> {
        if node.oldest >= oldest {
            return Some(Arc::clone(node));
        }
        if let Some(replacement) = self.0.get(&Arc::as_ptr(node)) {
            return replacement.node.clone();
        }
        let kept = Node::new(match &node.content {
            Content::Leaf(items) => {
                let is_kept = |item: &&T| item.segment().is_none_or(|id| id >= oldest);
                Content::Leaf(items.iter().filter(is_kept).cloned().collect())
            }
            Content::Branch(children) => {
                let kept = children.iter().filter_map(|child| self.release(&child.node, oldest));
                Content::Branch(kept.map(Child::of).collect())
            }
        });
        let replacement = Replacement { _original: Arc::clone(node), node: kept.clone() };
        self.0.insert(Arc::as_ptr(node), replacement);
        kept
    }
}

impl<T> Default for ReleasedNodes<T> {
    fn default() -> Self {
        Self(HashMap::new())
    }
}

impl<T> Default for Table<T> {
    fn default() -> Self {
        Self { root: None }
    }
}

impl<T: Item> FromIterator<T> for Table<T> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        let mut table = Self::default();
        for item in items {
            table.insert(item);
        }
        table
    }
}

impl<T: Item + fmt::Debug> fmt::Debug for Table<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests;

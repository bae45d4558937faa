//! Reads back the content of one table, to notice what other programs have changed.
//!
//! Callers poll the ruleset's generation instead of subscribing to events. With a subscriber, the kernel would build a message
//! for each rule that any program writes, and kube-proxy writes many thousands at once.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;

use clustermesh_nftables::{Set, TableId};
use netlink_sys::Socket;

use super::open;
use crate::raw::{self, DUMP, each, find, number};

const GET_TABLE: u16 = 0xa01;
const GET_CHAINS: u16 = 0xa04;
const GET_RULES: u16 = 0xa07;
const GET_SETS: u16 = 0xa0a;
const GET_ELEMENTS: u16 = 0xa0d;
const GET_GENERATION: u16 = 0xa10;
/// Family, version and resource id.
const HEADER_BYTES: usize = 4;

const NFTA_TABLE: u16 = 1;
const NFTA_TABLE_FLAGS: u16 = 2;
/// Name, hook, policy and type.
const CHAIN_ATTRIBUTES: [u16; 4] = [3, 4, 5, 7];
const NFTA_RULE_CHAIN: u16 = 2;
const NFTA_RULE_EXPRESSIONS: u16 = 4;
const NFTA_EXPR_NAME: u16 = 1;
const NFTA_EXPR_DATA: u16 = 2;
const NFTA_COUNTER_PACKETS: u16 = 2;
/// Also the name in a list of elements.
const NFTA_SET_NAME: u16 = 2;
const NFTA_SET_FLAGS: u16 = 3;
const NFTA_SET_ELEM_LIST_ELEMENTS: u16 = 3;
const NFTA_SET_ELEM_KEY: u16 = 1;
const NFTA_SET_ELEM_FLAGS: u16 = 3;
const NFTA_GEN_ID: u16 = 1;
/// `NFT_SET_TIMEOUT` and `NFT_SET_EVAL`: the kernel changes the elements of such sets by itself.
const VOLATILE: u32 = 0x30;

/// The key of an element, and the flag that ends an interval.
type Elements = BTreeSet<(Vec<u8>, u32)>;

/// A table at one generation of the ruleset.
pub struct Content {
    pub generation: u32,
    /// Covers the table's flags, its chains and its rules.
    pub hash: u64,
    pub rule_count: usize,
    /// The sum of each chain's counters.
    packets: BTreeMap<String, u64>,
    elements: BTreeMap<Vec<u8>, Elements>,
}

impl Content {
    /// Returns the number of elements that were read. An interval has two.
    pub fn element_count(&self) -> usize {
        self.elements.values().map(BTreeSet::len).sum()
    }

    /// Returns whether the kernel has exactly the elements of this set.
    pub fn has_elements_of(&self, set: &Set) -> bool {
        self.elements
            .get(&terminated(set.name()))
            .is_none_or(|found| {
                *found
                    == set
                        .encoded_elements()
                        .flat_map(elements)
                        .collect::<Elements>()
            })
    }
}

/// Returns a number that changes with each commit of any program.
pub fn generation_by(socket: &Socket) -> io::Result<u32> {
    let mut found = None;
    raw::ask(socket, GET_GENERATION, 0, &[0; HEADER_BYTES], |body| {
        let id = body
            .get(HEADER_BYTES..)
            .and_then(|all| find(all, NFTA_GEN_ID));
        found = number(id, u32::from_be_bytes);
    })?;
    found.ok_or_else(raw::too_short)
}

/// Fails if the table is gone, or if any program commits before the rules are read.
pub async fn read(table: TableId, with_elements: bool) -> io::Result<Content> {
    let socket = open()?;
    tokio::task::spawn_blocking(move || read_by(&socket, table, with_elements)).await?
}

/// Returns the packets that the rules of each chain have counted.
///
/// # Errors
/// The table is gone, or some program commits meanwhile.
pub async fn counted_packets(table: TableId) -> io::Result<BTreeMap<String, u64>> {
    Ok(read(table, false).await?.packets)
}

fn read_by(socket: &Socket, table: TableId, with_elements: bool) -> io::Result<Content> {
    let name = terminated(table.name());
    let request = [
        vec![table.family(), 0, 0, 0],
        raw::attribute(NFTA_TABLE, &name),
    ]
    .concat();
    let ask = |kind: u16, flags: u16, more: &[u8], note: &mut dyn FnMut(&[u8])| {
        raw::ask(
            socket,
            kind,
            flags,
            &[request.as_slice(), more].concat(),
            |body| {
                let all = body.get(HEADER_BYTES..).unwrap_or_default();
                // The kernel lists the chains of all tables of the family.
                if find(all, NFTA_TABLE) == Some(name.as_slice()) {
                    note(all);
                }
            },
        )
    };
    let generation = generation_by(socket)?;
    let (mut hasher, mut rule_count, mut sets) = (DefaultHasher::new(), 0, Vec::new());
    ask(GET_TABLE, 0, &[], &mut |all| {
        find(all, NFTA_TABLE_FLAGS).hash(&mut hasher)
    })?;
    ask(GET_CHAINS, DUMP, &[], &mut |all| {
        CHAIN_ATTRIBUTES
            .map(|kind| find(all, kind))
            .hash(&mut hasher);
    })?;
    let mut packets = BTreeMap::<String, u64>::new();
    ask(GET_RULES, DUMP, &[], &mut |all| {
        rule_count += 1;
        find(all, NFTA_RULE_CHAIN).hash(&mut hasher);
        for (_, expression) in each(find(all, NFTA_RULE_EXPRESSIONS).unwrap_or_default()) {
            let kind = find(expression, NFTA_EXPR_NAME).unwrap_or_default();
            let mut data = find(expression, NFTA_EXPR_DATA);
            if let Some(counter) = data.take_if(|_| kind == b"counter\0") {
                let chain = String::from_utf8_lossy(find(all, NFTA_RULE_CHAIN).unwrap_or_default());
                let count = number(find(counter, NFTA_COUNTER_PACKETS), u64::from_be_bytes);
                let sum = packets
                    .entry(chain.trim_end_matches('\0').to_owned())
                    .or_default();
                *sum = sum.wrapping_add(count.unwrap_or(0));
            }
            (kind, data).hash(&mut hasher);
        }
    })?;
    ask(GET_SETS, DUMP, &[], &mut |all| {
        let flags = number(find(all, NFTA_SET_FLAGS), u32::from_be_bytes).unwrap_or_default();
        // Anonymous sets cannot change.
        let set =
            find(all, NFTA_SET_NAME).filter(|set| flags & VOLATILE == 0 && !set.starts_with(b"__"));
        sets.extend(set.map(<[u8]>::to_vec));
    })?;
    if generation_by(socket)? != generation {
        return Err(io::ErrorKind::Interrupted.into());
    }
    // Large sets take so long that a busy host would always interrupt them. A commit to another table does not disturb their dump,
    // and any commit makes the generation outdated, so that the caller reads again.
    let mut by_set = BTreeMap::new();
    for set in sets.into_iter().filter(|_| with_elements) {
        let mut found = Elements::new();
        ask(
            GET_ELEMENTS,
            DUMP,
            &raw::attribute(NFTA_SET_NAME, &set),
            &mut |all| {
                found.extend(elements(
                    find(all, NFTA_SET_ELEM_LIST_ELEMENTS).unwrap_or_default(),
                ));
            },
        )?;
        by_set.insert(set, found);
    }
    Ok(Content {
        generation,
        hash: hasher.finish(),
        rule_count,
        packets,
        elements: by_set,
    })
}

fn elements(list: &[u8]) -> impl Iterator<Item = (Vec<u8>, u32)> {
    each(list).filter_map(|(_, element)| {
        let (_, key) = each(find(element, NFTA_SET_ELEM_KEY)?).next()?;
        let flags = number(find(element, NFTA_SET_ELEM_FLAGS), u32::from_be_bytes);
        Some((key.to_vec(), flags.unwrap_or_default()))
    })
}

fn terminated(name: &str) -> Vec<u8> {
    [name.as_bytes(), &[0]].concat()
}

//! Transactions on one table, as nfnetlink messages.

use crate::attributes::{Attributes, NFTA_LIST_ELEM};
use crate::{Chain, Hook, Rule, Set, Table, TableId};

const NFNL_SUBSYS_NFTABLES: u16 = 10;
const BATCH_BEGIN: u16 = 0x10;
const BATCH_END: u16 = 0x11;
const NEW_TABLE: u16 = NFNL_SUBSYS_NFTABLES << 8;
const GET_TABLE: u16 = NEW_TABLE | 1;
const DELETE_TABLE: u16 = NEW_TABLE | 2;
const NEW_CHAIN: u16 = NEW_TABLE | 3;
const NEW_RULE: u16 = NEW_TABLE | 6;
const DELETE_RULES: u16 = NEW_TABLE | 8;
const NEW_SET: u16 = NEW_TABLE | 9;
const NEW_ELEMENTS: u16 = NEW_TABLE | 12;
const DELETE_ELEMENTS: u16 = NEW_TABLE | 14;

const NLM_F_REQUEST: u16 = 0x1;
const NLM_F_ACK: u16 = 0x4;
/// Without `NLM_F_EXCL`, an object that exists already is no error.
const NLM_F_CREATE: u16 = 0x400;
const NLM_F_APPEND: u16 = 0x800;
/// The headers of netlink and nfnetlink.
const HEADERS_BYTES: usize = 20;

/// Every kind of message names its table by this attribute.
const NFTA_TABLE: u16 = 1;
const NFTA_TABLE_FLAGS: u16 = 2;
const NFT_TABLE_F_OWNER: u32 = 2;
const NFTA_CHAIN_NAME: u16 = 3;
const NFTA_CHAIN_HOOK: u16 = 4;
const NFTA_CHAIN_TYPE: u16 = 7;
const NFTA_HOOK_HOOKNUM: u16 = 1;
const NFTA_HOOK_PRIORITY: u16 = 2;
const NFTA_HOOK_DEV: u16 = 3;
const NFTA_RULE_CHAIN: u16 = 2;
const NFTA_RULE_EXPRESSIONS: u16 = 4;
const NFTA_EXPR_NAME: u16 = 1;
const NFTA_EXPR_DATA: u16 = 2;
const NFTA_LOOKUP_SET_ID: u16 = 4;
const NFTA_SET_NAME: u16 = 2;
const NFTA_SET_ID: u16 = 10;
const NFTA_SET_ELEM_LIST_SET: u16 = 2;
const NFTA_SET_ELEM_LIST_ELEMENTS: u16 = 3;
const NFTA_SET_ELEM_LIST_SET_ID: u16 = 4;

/// An attribute holds less than 64 KiB, and the largest entry of a set has 64 bytes.
const ENTRIES_PER_MESSAGE: usize = 512;

/// Changes to one table. The kernel commits all of them in one step, or none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    table: TableId,
    messages: Vec<Message>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Message {
    kind: u16,
    flags: u16,
    attributes: Attributes,
    /// The object, for error messages.
    subject: String,
}

impl Batch {
    /// Changes nothing yet.
    #[must_use]
    pub const fn new(table: TableId) -> Self {
        let messages = Vec::new();
        Self { table, messages }
    }

    /// Deletes the table, whether it exists or not.
    #[must_use]
    pub fn delete(table: TableId) -> Self {
        let mut batch = Self::new(table);
        batch.on_table(NEW_TABLE, NLM_F_CREATE);
        batch.on_table(DELETE_TABLE, 0);
        batch
    }

    /// Replaces the table with all that is in it.
    #[must_use]
    pub fn replace(table: &Table) -> Self {
        let mut batch = Self::delete(table.id);
        batch.on_table(NEW_TABLE, NLM_F_CREATE);
        batch.content(table);
        for set in &table.sets {
            batch.elements(set, None);
        }
        batch
    }

    /// Replaces all rules of the table, and creates the table, chains and sets where they are missing. Sets keep their
    /// elements, and get none of those in `table`.
    ///
    /// The kernel refuses to redefine a set or base chain. So one that changes between releases needs a new name.
    #[must_use]
    pub fn replace_rules(table: &Table) -> Self {
        let mut batch = Self::new(table.id);
        batch.on_table(NEW_TABLE, NLM_F_CREATE);
        batch.on_table(DELETE_RULES, 0);
        batch.content(table);
        batch
    }

    /// Also replaces the elements of these sets.
    #[must_use]
    pub fn refill(mut self, sets: &[Set]) -> Self {
        for set in sets {
            let name = Attributes::new().string(NFTA_SET_ELEM_LIST_SET, &set.name);
            self.push(DELETE_ELEMENTS, 0, &name, format!("set {}", set.name));
            self.elements(set, None);
        }
        self
    }

    /// Also removes the elements of the first sets, and then adds those of the others. All others stay.
    #[must_use]
    pub fn amend(mut self, gone: &[Set], come: &[Set]) -> Self {
        for set in gone {
            self.on_elements(DELETE_ELEMENTS, 0, set, None);
        }
        for set in come {
            self.elements(set, None);
        }
        self
    }

    /// The table that it changes.
    #[must_use]
    pub const fn table(&self) -> TableId {
        self.table
    }

    /// True if it changes nothing.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Returns the datagram for the kernel. Only the last change asks for an acknowledgement, so that a large batch does
    /// not overflow the socket with them. The kernel reports errors in any case.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let (mut bytes, none) = (Vec::new(), Attributes::new());
        frame(&mut bytes, BATCH_BEGIN, 0, 0, 0, &none);
        for (index, message) in self.messages.iter().enumerate() {
            let is_last = index + 1 == self.messages.len();
            let flags = message.flags | if is_last { NLM_F_ACK } else { 0 };
            let (sequence, family) = (sequence(index), self.table.family);
            let attributes = &message.attributes;
            frame(
                &mut bytes,
                message.kind,
                flags,
                sequence,
                family,
                attributes,
            );
        }
        frame(&mut bytes, BATCH_END, 0, 0, 0, &none);
        bytes
    }

    /// Names the object of the message with that sequence number. `None`: the number stands for the whole batch.
    #[must_use]
    pub fn subject(&self, sequence: u32) -> Option<&str> {
        let index = usize::try_from(sequence.checked_sub(1)?).ok()?;
        Some(&self.messages.get(index)?.subject)
    }

    fn push(&mut self, kind: u16, flags: u16, attributes: &Attributes, subject: String) {
        let table = Attributes::new().string(NFTA_TABLE, self.table.name);
        self.messages.push(Message {
            kind,
            flags,
            attributes: table.and(attributes),
            subject,
        });
    }

    fn on_table(&mut self, kind: u16, flags: u16) {
        let mut all = Attributes::new();
        if self.table.is_owned && kind == NEW_TABLE {
            all = all.number(NFTA_TABLE_FLAGS, NFT_TABLE_F_OWNER);
        }
        self.push(kind, flags, &all, "the table".to_owned());
    }

    /// Rules come last, because they refer to sets and chains.
    fn content(&mut self, table: &Table) {
        for set in &table.sets {
            self.set(set);
        }
        for chain in &table.chains {
            self.chain(chain);
        }
        for chain in &table.chains {
            for (index, rule) in chain.rules.iter().enumerate() {
                self.rule(&chain.name, index + 1, rule);
            }
        }
    }

    /// Returns the id by which later messages of the batch can refer to the set.
    fn set(&mut self, set: &Set) -> u32 {
        let id = sequence(self.messages.len());
        let definition = set.definition().string(NFTA_SET_NAME, &set.name);
        let definition = definition.number(NFTA_SET_ID, id);
        let subject = format!("set {}", set.name);
        self.push(NEW_SET, NLM_F_CREATE, &definition, subject);
        id
    }

    /// An anonymous set needs its `id`, because the kernel chooses its name.
    fn elements(&mut self, set: &Set, id: Option<u32>) {
        self.on_elements(NEW_ELEMENTS, NLM_F_CREATE, set, id);
    }

    fn on_elements(&mut self, kind: u16, flags: u16, set: &Set, id: Option<u32>) {
        let entries = Vec::from_iter(set.entries.iter().map(|entry| &entry.0));
        for chunk in entries.chunks(ENTRIES_PER_MESSAGE) {
            let list = chunk
                .iter()
                .copied()
                .fold(Attributes::new(), Attributes::and);
            let mut all = Attributes::new().string(NFTA_SET_ELEM_LIST_SET, &set.name);
            if let Some(id) = id {
                all = all.number(NFTA_SET_ELEM_LIST_SET_ID, id);
            }
            let all = all.nested(NFTA_SET_ELEM_LIST_ELEMENTS, &list);
            let subject = format!("elements of set {}", set.name);
            self.push(kind, flags, &all, subject);
        }
    }

    fn chain(&mut self, chain: &Chain) {
        let mut all = Attributes::new().string(NFTA_CHAIN_NAME, &chain.name);
        let mut subject = format!("chain {}", chain.name);
        if let Some(base) = chain.base {
            let hook = Attributes::new().number(NFTA_HOOK_PRIORITY, base.priority.cast_unsigned());
            let (hook, number): (_, u32) = match base.hook {
                Hook::Prerouting | Hook::ArpInput => (hook, 0),
                Hook::Input => (hook, 1),
                Hook::Forward => (hook, 2),
                Hook::Output => (hook, 3),
                Hook::Postrouting => (hook, 4),
                Hook::Egress(device) => (hook.string(NFTA_HOOK_DEV, device), 1),
            };
            all = all
                .string(NFTA_CHAIN_TYPE, base.kind)
                .nested(NFTA_CHAIN_HOOK, &hook.number(NFTA_HOOK_HOOKNUM, number));
            subject = format!("{} {subject}", base.kind);
        }
        self.push(NEW_CHAIN, NLM_F_CREATE, &all, subject);
    }

    fn rule(&mut self, chain: &str, number: usize, rule: &Rule) {
        let (mut list, mut names) = (Attributes::new(), Vec::new());
        for expression in &rule.expressions {
            let mut data = expression.attributes.clone();
            if let Some(set) = &expression.set {
                let id = self.set(set);
                self.elements(set, Some(id));
                data = data.number(NFTA_LOOKUP_SET_ID, id);
            }
            let item = Attributes::new().string(NFTA_EXPR_NAME, expression.name);
            list = list.nested(NFTA_LIST_ELEM, &item.nested(NFTA_EXPR_DATA, &data));
            if !names.contains(&expression.name) {
                names.push(expression.name);
            }
        }
        let all = Attributes::new().string(NFTA_RULE_CHAIN, chain);
        let all = all.nested(NFTA_RULE_EXPRESSIONS, &list);
        let subject = format!("rule {number} of chain {chain} ({})", names.join(", "));
        self.push(NEW_RULE, NLM_F_CREATE | NLM_F_APPEND, &all, subject);
    }
}

/// Returns the request for a table. The kernel answers with the table, or with an error.
#[must_use]
pub fn table_query(table: TableId) -> Vec<u8> {
    let mut bytes = Vec::new();
    let name = Attributes::new().string(NFTA_TABLE, table.name);
    frame(&mut bytes, GET_TABLE, 0, 0, table.family, &name);
    bytes
}

/// Changes count from 1.
fn sequence(index: usize) -> u32 {
    u32::try_from(index + 1).unwrap_or(u32::MAX)
}

fn frame(bytes: &mut Vec<u8>, kind: u16, flags: u16, sequence: u32, family: u8, body: &Attributes) {
    let length = u32::try_from(HEADERS_BYTES + body.as_bytes().len()).unwrap_or(u32::MAX);
    bytes.extend(length.to_ne_bytes());
    bytes.extend(kind.to_ne_bytes());
    bytes.extend((NLM_F_REQUEST | flags).to_ne_bytes());
    bytes.extend(sequence.to_ne_bytes());
    // The sender's port, then the header of nfnetlink. Only the batch's first message needs the subsystem there.
    bytes.extend([0, 0, 0, 0, family, 0]);
    bytes.extend(NFNL_SUBSYS_NFTABLES.to_be_bytes());
    bytes.extend_from_slice(body.as_bytes());
}

//! Checks the conditions and actions of a selector.

use serde_json::Value;

use super::actions::read_actions;
use super::fields::{Fields, Read, refused};
use super::lists::Lists;
use super::tracing::{
    self, Condition, Generations, HOST_NAMESPACE, MAX_CONDITIONS, SocketPart, Subject, Target,
    TextMatch, Type, Values,
};
use super::values::{self, CAPABILITIES, FAMILIES, NAMESPACES, PROTOCOLS, STATES};
use super::{Action, Match, Selector};
use crate::manifest::Fault;
use crate::manifest::check::at_most;

const USER_NAMESPACE: u8 = 9;
const OF_HOST: values::Range = HOST_NAMESPACE..=2 * HOST_NAMESPACE - 1;

/// An argument's place in [`tracing::Hook::arguments`], and its type. A `nop` has none.
pub(super) type Placed = Option<(usize, Type)>;

/// Everything that the selectors of a hook can refer to.
pub(super) struct Declared<'a> {
    pub target: &'a Target,
    pub lists: &'a Lists,
    /// With the index that the policy gives them.
    pub arguments: Vec<(u32, Placed)>,
    pub data: Vec<Placed>,
    /// It has `return: true`.
    pub returns: bool,
    pub returned: Placed,
    /// The indexes are those of a tracepoint's format. They begin at 4, so a smaller one can mean a position in `args`.
    pub has_format: bool,
    /// The place of the system call's number.
    pub number: Option<usize>,
}

impl Declared<'_> {
    pub fn by_index(&self, index: u32) -> Placed {
        let named = self.arguments.iter().find(|(known, _)| *known == index);
        let by_position = self.arguments.get(index as usize);
        named.or(by_position.filter(|_| self.has_format))?.1
    }
}

pub(super) fn read_selector(
    field: &str,
    selector: &Selector,
    declared: &Declared<'_>,
) -> Read<tracing::Selector> {
    let mut read = tracing::Selector {
        posts: true,
        ..tracing::Selector::default()
    };
    let mut fields = Fields::new(field, &selector.other);
    type Reader = fn(&mut Term<'_>) -> Read<()>;
    let readers: [(&str, Reader); 10] = [
        ("matchArgs", |term| term.argument(term.named_argument())),
        ("matchData", |term| term.argument(term.named_data())),
        ("matchReturnArgs", |term| {
            term.argument(term.declared.returned)
        }),
        ("matchBinaries", |term| term.binary(0)),
        ("matchParentBinaries", |term| term.binary(1)),
        ("matchPIDs", |term| term.pid()),
        ("matchNamespaces", |term| term.namespace()),
        ("matchNamespaceChanges", |term| term.namespace_changes()),
        ("matchCapabilities", |term| term.capabilities(false)),
        ("matchCapabilityChanges", |term| term.capabilities(true)),
    ];
    let mut widening = None;
    for (name, reader) in readers {
        let entries: Vec<Match> = match name {
            "matchArgs" => selector.match_args.clone(),
            "matchBinaries" => selector.match_binaries.clone(),
            _ => fields.take(name)?,
        };
        for (place, entry) in entries.iter().enumerate() {
            let at = &format!("{field}.{name}[{place}]");
            let mut term = Term {
                at,
                entry,
                fields: Fields::new(at, &entry.other),
                declared,
                conditions: &mut read.conditions,
                may_be_empty: false,
            };
            reader(&mut term)?;
            term.fields.finish()?;
            if entry.values.is_empty()
                && name.ends_with("Binaries")
                && !entry.operator.starts_with("Not")
            {
                widening = Some(format!("{at}.values"));
            }
            if entry.values.is_empty() && !entry.operator.to_ascii_lowercase().ends_with("priv") {
                read.caveat =
                    Some("has a condition without values, which matches every call or none");
            }
            at_most(
                &format!("{field} (conditions)"),
                read.conditions.len(),
                MAX_CONDITIONS,
            )?;
        }
    }
    let at_return: Vec<Action> = fields.take("matchReturnActions")?;
    fields.finish()?;
    read_actions(
        field,
        &selector.match_actions,
        &at_return,
        declared,
        &mut read,
    )?;
    match widening.filter(|_| read.enforces()) {
        Some(at) => refused(
            at,
            "is empty, so the selector would stop every binary; list some, or remove the condition",
        ),
        None => Ok(read),
    }
}

/// People write numbers with and without quotes.
pub(super) fn text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Number(number) => number.to_string(),
        Value::Null => String::new(),
        // No parser of values takes a lone NUL.
        _ => "\0".to_owned(),
    }
}

/// An entry of a `match…` list, which adds to `conditions`.
struct Term<'a> {
    at: &'a str,
    entry: &'a Match,
    fields: Fields<'a>,
    declared: &'a Declared<'a>,
    conditions: &'a mut Vec<Condition>,
    /// Templates of charts often leave lists of paths or addresses empty.
    may_be_empty: bool,
}

impl Term<'_> {
    /// Returns which of these operators it has, and whether `Not` precedes that.
    fn operator(&self, known: &[&'static str]) -> Read<(&'static str, bool)> {
        let operator = &self.entry.operator;
        let positive = operator.strip_prefix("Not");
        match known
            .iter()
            .find(|known| known.eq_ignore_ascii_case(positive.unwrap_or(operator)))
        {
            Some(known) => Ok((*known, positive.is_some())),
            None => refused(
                format!("{}.operator", self.at),
                format!(
                    "{operator:?} is not supported here; use {}, also after Not",
                    known.join(", ")
                ),
            ),
        }
    }

    fn values<T>(&self, parse: impl Fn(&str) -> Result<T, String>) -> Read<Vec<T>> {
        if self.entry.values.is_empty() && !self.may_be_empty {
            return Err((format!("{}.values", self.at), Fault::Empty));
        }
        let read = |(place, value)| {
            parse(&text(value))
                .or_else(|reason| refused(format!("{}.values[{place}]", self.at), reason))
        };
        self.entry.values.iter().enumerate().map(read).collect()
    }

    fn ranges(&self, parse: impl Fn(&str) -> Result<Vec<values::Range>, String>) -> Read<Values> {
        Ok(Values::Ranges(self.values(parse)?.concat()))
    }

    fn mask(&self, parse: impl Fn(&str) -> Result<u64, String>) -> Read<u64> {
        Ok(self.values(parse)?.iter().fold(0, |all, bits| all | bits))
    }

    fn add(&mut self, subject: Subject, is_negated: bool, values: Values) {
        let condition = Condition {
            subject,
            is_negated,
            values,
        };
        if !self.conditions.contains(&condition) {
            self.conditions.push(condition);
        }
    }

    fn named_argument(&self) -> Placed {
        let (all, index) = (&self.declared.arguments, self.entry.index.unwrap_or(0));
        match self.entry.args.as_deref() {
            None | Some([]) => self.declared.by_index(index),
            Some([position]) => all.get(*position)?.1,
            Some(_) => None,
        }
    }

    fn named_data(&self) -> Placed {
        let position = match self.entry.args.as_deref() {
            None | Some([]) => self.entry.index.unwrap_or(0) as usize,
            Some([position]) => *position,
            Some(_) => return None,
        };
        *self.declared.data.get(position)?
    }

    fn argument(&mut self, argument: Placed) -> Read<()> {
        let Some((place, kind)) = argument else {
            return refused(
                self.at,
                "must name one argument that args declares, an entry of data, or returnArg with return: true",
            );
        };
        self.may_be_empty = true;
        let whole = Subject::Argument(place, None);
        let names_list = |value: &Value| text(value).starts_with("list:");
        if self.declared.number == Some(place) && self.entry.values.iter().any(names_list) {
            return self.syscalls(whole);
        }
        match kind {
            Type::Signed(bytes) => self.integer(whole, bytes, true),
            Type::Unsigned(bytes) => self.integer(whole, bytes, false),
            Type::Capability | Type::Syscall | Type::BpfCommand => self.integer(whole, 4, true),
            Type::CapabilitySet(_) => self.capability_set(whole),
            Type::Sock | Type::Socket | Type::Sockaddr | Type::Packet => self.socket(place, kind),
            Type::Credentials
            | Type::UserNamespace
            | Type::BpfAttributes
            | Type::BpfProgram
            | Type::BpfMap
            | Type::PerfEvent => refused(
                self.at,
                "cannot compare a whole struct; declare one of its members with resolve",
            ),
            _ => self.text(whole, "Equal"),
        }
    }

    fn text(&mut self, subject: Subject, equal: &'static str) -> Read<()> {
        let (operator, is_negated) = self.operator(&[equal, "Prefix", "Postfix"])?;
        let test = match operator {
            "Prefix" => TextMatch::Prefix,
            "Postfix" => TextMatch::Postfix,
            _ => TextMatch::Equal,
        };
        self.add(
            subject,
            is_negated,
            Values::Texts(test, self.values(|text| values::text(text, test))?),
        );
        Ok(())
    }

    /// The numbers of system calls depend on the architecture, so nodes look their names up.
    fn syscalls(&mut self, subject: Subject) -> Read<()> {
        let (_, is_negated) = self.operator(&["InMap", "Equal"])?;
        let names = self.values(|text| self.declared.lists.syscalls(text))?;
        self.add(
            subject,
            is_negated,
            Values::Texts(TextMatch::Equal, names.concat()),
        );
        Ok(())
    }

    fn capability_set(&mut self, subject: Subject) -> Read<()> {
        let (operator, is_negated) = self.operator(&["Equal", "Mask", "Capability"])?;
        let values = match operator {
            "Equal" => self.ranges(|text| {
                let set = u128::from(values::capabilities(text)?);
                Ok(std::iter::once(set..=set).collect())
            })?,
            _ => Values::Mask(self.mask(values::capabilities)?),
        };
        self.add(subject, is_negated, values);
        Ok(())
    }

    fn integer(&mut self, subject: Subject, bytes: u8, is_signed: bool) -> Read<()> {
        let known = [
            "Equal",
            "InMap",
            "InRange",
            "Mask",
            "GT",
            "GreaterThan",
            "LT",
            "LessThan",
        ];
        let (operator, is_negated) = self.operator(&known)?;
        let of = values::Integers { bytes, is_signed };
        let values = match operator {
            "Mask" => Values::Mask(self.mask(|text| of.bits(text))?),
            "GT" | "GreaterThan" => {
                self.ranges(|text| Ok(of.between(of.parse(text)? + 1, i128::MAX)))?
            }
            "LT" | "LessThan" => {
                self.ranges(|text| Ok(of.between(i128::MIN, of.parse(text)? - 1)))?
            }
            _ => self.ranges(|text| of.range(text))?,
        };
        self.add(subject, is_negated, values);
        Ok(())
    }

    fn socket(&mut self, place: usize, kind: Type) -> Read<()> {
        let known = [
            "Family",
            "SAddr",
            "SPort",
            "SPortPriv",
            "DAddr",
            "DPort",
            "DPortPriv",
            "Protocol",
            "State",
        ];
        let (operator, is_negated) = self.operator(match kind {
            Type::Sockaddr => &known[..4],
            Type::Packet => &known[..8],
            _ => &known,
        })?;
        let ports = || self.ranges(|text| values::Integers::unsigned(2).range(text));
        let privileged = Values::Ranges(std::iter::once(0..=1023).collect());
        let (part, values) = match operator {
            "Family" => (
                SocketPart::Family,
                self.ranges(|text| FAMILIES.range(text))?,
            ),
            "Protocol" => (
                SocketPart::Protocol,
                self.ranges(|text| PROTOCOLS.range(text))?,
            ),
            "State" => (SocketPart::State, self.ranges(|text| STATES.range(text))?),
            "SAddr" => (SocketPart::SourceAddress, self.ranges(values::addresses)?),
            "DAddr" => (
                SocketPart::DestinationAddress,
                self.ranges(values::addresses)?,
            ),
            "SPort" => (SocketPart::SourcePort, ports()?),
            "DPort" => (SocketPart::DestinationPort, ports()?),
            "SPortPriv" => (SocketPart::SourcePort, privileged),
            _ => (SocketPart::DestinationPort, privileged),
        };
        self.add(Subject::Argument(place, Some(part)), is_negated, values);
        // Otherwise `NotDAddr` would match every Unix socket.
        if !matches!(
            part,
            SocketPart::Family | SocketPart::Protocol | SocketPart::State
        ) {
            let of_ip = Values::Ranges(vec![2..=2, 10..=10]);
            self.add(
                Subject::Argument(place, Some(SocketPart::Family)),
                false,
                of_ip,
            );
        }
        Ok(())
    }

    fn generations(&mut self, follow: &str) -> Read<Generations> {
        Ok(if self.fields.take(follow)? {
            Generations::MAX
        } else {
            1
        })
    }

    fn binary(&mut self, first: u8) -> Read<()> {
        let generations = self.generations("followChildren")? << first;
        // Tetragon ignores this condition, whatever its operator.
        if self.entry.values.is_empty() {
            return self.operator(&["In", "Prefix", "Postfix"]).map(drop);
        }
        self.text(Subject::Binary(generations), "In")
    }

    fn pid(&mut self) -> Read<()> {
        let generations = self.generations("followForks")?;
        let subject = match self.fields.take("isNamespacePID")? {
            true => Subject::NamespacePid(generations),
            false => Subject::Pid(generations),
        };
        let values = self.ranges(|text| values::Integers::unsigned(4).range(text))?;
        self.add(subject, self.operator(&["In"])?.1, values);
        Ok(())
    }

    fn namespace(&mut self) -> Read<()> {
        let kind = NAMESPACES.number(&self.fields.take::<String>("namespace")?);
        let kind = kind.or_else(|reason| refused(format!("{}.namespace", self.at), reason))?;
        let values = self.ranges(|text| match text.parse::<u32>().map(u128::from) {
            Ok(inode) => Ok([inode, inode + HOST_NAMESPACE]
                .map(|one| one..=one)
                .to_vec()),
            Err(_) if text == "host_ns" => Ok(vec![OF_HOST]),
            Err(_) => Err("must be host_ns or an inode number".to_owned()),
        })?;
        self.add(Subject::Namespace(kind), self.operator(&["In"])?.1, values);
        Ok(())
    }

    /// With changes, `Not` asks for a change of any other one.
    fn add_changes(&mut self, subject: Subject, of_others: bool, mask: u64) {
        self.add(
            subject,
            false,
            Values::Mask(if of_others { !mask } else { mask }),
        );
    }

    fn namespace_changes(&mut self) -> Read<()> {
        let mask = self.mask(|text| Ok(1 << NAMESPACES.number(text)?))?;
        self.add_changes(Subject::ChangedNamespaces, self.operator(&["In"])?.1, mask);
        Ok(())
    }

    fn capabilities(&mut self, of_changes: bool) -> Read<()> {
        let set = self
            .fields
            .choose("type", &["Effective", "Inheritable", "Permitted"])?;
        if self.fields.take("isNamespaceCapability")? {
            self.add(
                Subject::Namespace(USER_NAMESPACE),
                true,
                Values::Ranges(vec![OF_HOST]),
            );
        }
        let mask = self.mask(|text| match text {
            "ALL" => Ok(u64::MAX),
            _ => Ok(1 << CAPABILITIES.number(text)?),
        })?;
        match self.operator(if of_changes {
            &["In", "Gained"]
        } else {
            &["In"]
        })? {
            ("Gained", not) => self.add_changes(Subject::GainedCapabilities(set), not, mask),
            (_, not) if of_changes => {
                self.add_changes(Subject::ChangedCapabilities(set), not, mask)
            }
            (_, not) => self.add(Subject::Capabilities(set), not, Values::Mask(mask)),
        }
        Ok(())
    }
}

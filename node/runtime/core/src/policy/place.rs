//! Builds the ways to arguments, and to the parts of each type.

use clustermesh_api::manifest::tracing::{Argument, Type};
use clustermesh_ebpf_runtime::fetch::{DESCRIPTOR, Fetch, Form, STEPS_MAX, part};

use super::routes::Route;
use super::{Fit, Kernel};
use crate::btf::{IS_ARM, Shape};

/// An address that the programs can compute.
#[derive(Clone, Copy, Default)]
pub(super) struct Place(Fetch);

impl Place {
    /// An argument of the point.
    pub fn argument(index: u32) -> Self {
        Self::default().plus(8 * index)
    }

    pub fn task() -> Self {
        Self(Fetch {
            is_of_task: true,
            ..Fetch::default()
        })
    }

    pub const fn plus(mut self, offset: u32) -> Self {
        self.0.offset = self.0.offset.saturating_add(offset);
        self
    }

    /// Follows the pointer at this address.
    pub fn follow(mut self) -> Fit<Self> {
        let step = self.0.steps.get_mut(usize::from(self.0.depth));
        *step.ok_or(format!("resolve can follow {STEPS_MAX} pointers"))? = self.0.offset;
        self.0.offset = 0;
        self.0.depth += 1;
        Ok(self)
    }

    /// Goes from a file descriptor to its `struct file`.
    pub fn file(self) -> Fit<Self> {
        self.follow()?.plus(DESCRIPTOR).follow()
    }

    /// Returns the index, if this is an argument of the point.
    pub fn position(self) -> Option<u8> {
        let is_argument = self.0.depth == 0 && !self.0.is_of_task;
        u8::try_from(self.0.offset / 8).ok().filter(|_| is_argument)
    }

    const fn user(mut self) -> Self {
        self.0.is_user = true;
        self
    }

    pub const fn read(self, form: Form) -> Fetch {
        self.read_with(form, [0; 3])
    }

    const fn read_with(self, form: Form, operands: [u32; 3]) -> Fetch {
        Fetch {
            form,
            operands,
            ..self.0
        }
    }

    pub const fn integer(self, bytes: u32) -> Fetch {
        self.read_with(Form::Integer, [bytes, 0, 0])
    }
}

/// The source of a parameter at a point.
#[derive(Clone, Copy)]
pub(super) enum Origin {
    /// The parameter lies here.
    Stored(Place),
    /// The parameter points here.
    Object(Place),
    /// The parameter lies in this register of a system call. As a pointer, it leads into the caller's memory.
    Register(Place),
    /// The parameter is a `socket`, whose `sock` lies here.
    Sock(Place),
    /// Only this text is known of it.
    Text(Fetch),
    /// Only this number is known of it.
    Number(Fetch),
    Constant(u32),
    Missing,
}

impl Kernel<'_> {
    fn offset(&self, of: &str, member: &str) -> Fit<u32> {
        self.btf
            .offset(of, member)
            .ok_or_else(|| format!("the kernel's BTF has no {of}.{member}"))
    }

    pub(super) fn member(&self, place: Place, of: &str, member: &str) -> Fit<Place> {
        Ok(place.plus(self.offset(of, member)?))
    }

    pub(super) fn pointee(&self, place: Place, of: &str, member: &str) -> Fit<Place> {
        self.member(place, of, member)?.follow()
    }

    /// Returns the place of a system call's argument.
    pub(super) fn register(&self, index: u32) -> Fit<Place> {
        let on_x86 = ["di", "si", "dx", "r10", "r8", "r9"].get(index as usize);
        let on_x86 = on_x86.ok_or("a system call has six arguments")?;
        let registers = Place::argument(0).follow()?;
        match (IS_ARM, index) {
            (false, _) => self.member(registers, "pt_regs", on_x86),
            (true, 0) => self.member(registers, "pt_regs", "orig_x0"),
            (true, _) => Ok(registers.plus(8 * index)),
        }
    }

    /// Returns the offset of the register with a system call's argument, or with its result.
    fn counter(&self, index: Option<u32>) -> Fit<u32> {
        match index {
            Some(index) => Ok(self.register(index)?.0.offset),
            None if IS_ARM => Ok(0),
            None => self.offset("pt_regs", "ax"),
        }
    }

    /// Returns whether an `int` follows the parameter. For a `sockaddr`, that is its length.
    fn has_length(&self, route: &Route, argument: &Argument) -> bool {
        let next = route.signature.as_ref().zip(argument.index);
        let next = next.and_then(|(of, index)| of.parameters.get(index as usize + 1));
        argument.resolve.is_empty()
            && next.is_some_and(|id| self.btf.shape(*id) == Shape::Integer(4))
    }

    /// Returns whether an argument is declared as an integer, but is an address of the kernel or the memory there.
    pub(super) fn shows_address(&self, route: &Route, argument: &Argument) -> bool {
        let declared = route
            .signature
            .as_ref()
            .and_then(|of| match argument.index {
                Some(index) => of.parameters.get(index as usize).copied(),
                None => Some(of.returned),
            });
        let is_other = declared.is_some_and(|id| {
            let is_id = ["kuid_t", "kgid_t"]
                .iter()
                .any(|of| self.btf.is_alias(id, of));
            let is_small = matches!(argument.kind, Type::Signed(..=4) | Type::Unsigned(..=4));
            !(matches!(self.btf.shape(id), Shape::Integer(_)) || (is_id && is_small))
        });
        argument.kind.is_integer()
            && (is_other || matches!(route.origin(argument), Origin::Object(_)))
    }

    /// Returns the parts of an argument, or none if the route lacks it.
    pub(super) fn argument(&self, route: &Route, argument: &Argument) -> Fit<Vec<Fetch>> {
        if argument.is_of_task {
            let task = self.btf.structure("task_struct");
            return self.typed(
                Place::task(),
                task.ok_or("the kernel's BTF has no task_struct")?,
                argument,
            );
        }
        let declared = route.signature.as_ref().map(|of| match argument.index {
            Some(index) => of
                .parameters
                .get(index as usize)
                .copied()
                .ok_or(format!("it has no argument {index}")),
            None => Ok(of.returned),
        });
        let (kind, is_plain) = (argument.kind, argument.resolve.is_empty());
        let is_integer = kind.is_integer();
        match (route.origin(argument), declared.transpose()?) {
            (Origin::Stored(place), Some(_)) if matches!(kind, Type::Buffer(_)) => {
                self.buffer(route, place, argument)
            }
            (Origin::Stored(place), Some(id)) => {
                let parts = self.typed(place, id, argument)?;
                if kind != Type::Sockaddr || !self.has_length(route, argument) {
                    return Ok(parts);
                }
                let (address, length) = (place.follow()?, place.0.offset + 8);
                let parts = (part::FAMILY..=part::SOURCE_PORT)
                    .map(|part| address.read_with(Form::Sockaddr, [part, length, 0]));
                Ok(parts.collect())
            }
            (Origin::Object(place), Some(id)) => match self.btf.shape(id) {
                Shape::Pointer(id) => self.typed(place, id, argument),
                _ => Ok(Vec::new()),
            },
            _ if !is_plain => Ok(Vec::new()),
            (Origin::Stored(place) | Origin::Register(place), _)
                if is_integer || kind == Type::Descriptor =>
            {
                self.parts(place, kind)
            }
            // Only substitutes get here. The check of the manifest knows the types of their parameters.
            (Origin::Object(place), None) if argument.index.is_some() => self.parts(place, kind),
            (Origin::Register(place), _) => match kind {
                Type::Buffer(None) if matches!(route.returned, Origin::Missing) => Ok(Vec::new()),
                Type::Sockaddr | Type::Buffer(_) | Type::Vector(_) => {
                    self.parts(place.follow()?.user(), kind)
                }
                Type::Text | Type::Path => self.parts(place.follow()?.user(), Type::Text),
                _ => Ok(Vec::new()),
            },
            (Origin::Sock(place), _) => self.parts(place, Type::Sock),
            (Origin::Text(fetch), _) => Ok(vec![fetch]),
            (Origin::Number(fetch), _) if is_integer => Ok(vec![fetch]),
            (Origin::Constant(value), _) if is_integer => Ok(vec![
                Place::default().read_with(Form::Constant, [value, 0, 0]),
            ]),
            _ => Ok(Vec::new()),
        }
    }

    /// Returns the `char_buf` of a function. The caller may have chosen the pointer, so it never leads into the kernel.
    fn buffer(&self, route: &Route, place: Place, argument: &Argument) -> Fit<Vec<Fetch>> {
        let (Type::Buffer(index), Some(signature)) = (argument.kind, &route.signature) else {
            return Ok(Vec::new());
        };
        let declared = index.map_or(Some(&signature.returned), |index| {
            signature.parameters.get(index as usize)
        });
        let Some(Shape::Integer(bytes)) = declared.map(|id| self.btf.shape(*id)) else {
            return Err("the size of a char_buf is no integer in this kernel".to_owned());
        };
        Ok(
            match route.origin(&Argument {
                index,
                ..argument.clone()
            }) {
                Origin::Stored(size) if size.position().is_some() => vec![
                    place
                        .follow()?
                        .user()
                        .read_with(Form::Buffer, [size.0.offset, bytes, 0]),
                ],
                _ => Vec::new(),
            },
        )
    }

    /// Returns the mode of the file at a `struct path`.
    fn mode(&self, path: Place) -> Fit<Fetch> {
        let inode = self.pointee(self.pointee(path, "path", "dentry")?, "dentry", "d_inode")?;
        Ok(self.member(inode, "inode", "i_mode")?.integer(2))
    }

    /// Follows `resolve` from a value of this BTF type. A wrong type is refused, because it would show unrelated memory.
    fn typed(&self, mut place: Place, mut id: u32, argument: &Argument) -> Fit<Vec<Fetch>> {
        for name in argument.resolve.split('.').filter(|name| !name.is_empty()) {
            if let Shape::Pointer(target) = self.btf.shape(id) {
                (place, id) = (place.follow()?, target);
            }
            let (offset, member) = self
                .btf
                .member(id, name)
                .ok_or(format!("resolve finds no member {name}"))?;
            (place, id) = (place.plus(offset), member);
        }
        let (kind, shape) = (argument.kind, self.btf.shape(id));
        if matches!(kind, Type::Buffer(_)) {
            return Ok(Vec::new());
        }
        let wanted = kind
            .kernel_struct()
            .map(|name| Shape::Struct(name.as_bytes()));
        let pointed = wanted.or((kind == Type::Text).then_some(Shape::Integer(1)));
        match (shape, pointed) {
            (Shape::Pointer(target), Some(pointed)) if self.btf.shape(target) == pointed => {
                self.parts(place.follow()?, kind)
            }
            _ if matches!(kind, Type::CapabilitySet(_)) => {
                if let Shape::Pointer(target) = shape {
                    (place, id) = (place.follow()?, target);
                }
                match self.btf.is_alias(id, "kernel_cap_t") {
                    true => self.parts(place, kind),
                    false => Err("an argument is no set of capabilities".to_owned()),
                }
            }
            (Shape::Array, _) if kind == Type::Text => self.parts(place, kind),
            (Shape::Integer(bytes), None) => {
                let mut parts = self.parts(place, kind)?;
                // A `bool` is usually declared as `int`.
                parts[0].operands[0] = parts[0].operands[0].min(bytes);
                Ok(parts)
            }
            // IDs and sets of capabilities are structs around an integer.
            (Shape::Pointer(_) | Shape::Struct(_), None) => self.parts(place, kind),
            _ if Some(shape) == wanted => self.parts(place, kind),
            _ => Err(match argument.index {
                Some(index) => format!("argument {index} has another type in this kernel"),
                None => "its return value has another type in this kernel".to_owned(),
            }),
        }
    }

    /// Returns the parts of the value at this place, in the order in which `matches` shows them.
    fn parts(&self, place: Place, kind: Type) -> Fit<Vec<Fetch>> {
        let of = kind.kernel_struct().unwrap_or_default();
        let member = |name| self.member(place, of, name);
        let integers = |names: &[&'static str], bytes| -> Fit<Vec<Fetch>> {
            names
                .iter()
                .map(|&name| Ok(member(name)?.integer(bytes)))
                .collect()
        };
        Ok(match kind {
            Type::Signed(bytes) | Type::Unsigned(bytes) => vec![place.integer(bytes.into())],
            Type::Capability | Type::Syscall | Type::BpfCommand => vec![place.integer(4)],
            Type::CapabilitySet(_) => vec![place.integer(8)],
            Type::Text => vec![place.read(Form::Text)],
            Type::Buffer(size) => vec![place.read_with(Form::Buffer, [self.counter(size)?, 0, 0])],
            Type::Vector(size) => {
                vec![place.read_with(Form::Vector, [self.counter(Some(size))?, 0, 0])]
            }
            Type::Dentry => vec![place.read(Form::Dentry)],
            Type::Kiocb => self.parts(member("ki_filp")?.follow()?, Type::File)?,
            Type::Path => std::iter::once(place.read(Form::Path))
                .chain(self.mode(place).ok())
                .collect(),
            Type::LoadInfo => vec![
                member("name")?.follow()?.read(Form::Text),
                member("sig_ok")?.integer(1),
            ],
            Type::Iterator => {
                let operands = [
                    self.offset(of, "count")?,
                    self.offset(of, "kvec")?,
                    self.offset(of, "nr_segs")?,
                ];
                vec![place.read_with(Form::Vector, operands)]
            }
            Type::Descriptor => self.parts(place.file()?, Type::File)?,
            Type::File => self.parts(member("f_path")?, Type::Path)?,
            Type::Binprm => self.parts(member("file")?.follow()?, Type::File)?,
            Type::Filename => self.parts(member("name")?.follow()?, Type::Text)?,
            Type::Module | Type::Device => self.parts(member("name")?, Type::Text)?,
            Type::Socket => self.parts(member("sk")?.follow()?, Type::Sock)?,
            // `sockaddr_in` and `sockaddr_in6` are part of the ABI.
            Type::Sockaddr => vec![
                place.integer(2),
                place.read_with(Form::Address, [0, 4, 8]),
                place.plus(2).read(Form::Port),
            ],
            Type::Sock => {
                let common = |name| self.offset("sock_common", name);
                let family = common("skc_family")?;
                // A kernel without IPv6 lacks those members.
                let address = |v4, v6| {
                    Fit::Ok(place.read_with(
                        Form::Address,
                        [family, common(v4)?, common(v6).unwrap_or(0)],
                    ))
                };
                vec![
                    place.plus(family).integer(2),
                    address("skc_rcv_saddr", "skc_v6_rcv_saddr")?,
                    place.plus(common("skc_num")?).integer(2),
                    address("skc_daddr", "skc_v6_daddr")?,
                    place.plus(common("skc_dport")?).read(Form::Port),
                    member("sk_protocol")?.integer(2),
                    place.plus(common("skc_state")?).integer(1),
                    member("sk_type")?.integer(2),
                ]
            }
            Type::Packet => {
                let (head, network) =
                    (self.offset(of, "head")?, self.offset(of, "network_header")?);
                let headers = (part::FAMILY..=part::PROTOCOL)
                    .map(|part| place.read_with(Form::Packet, [part, head, network]));
                headers
                    .chain(integers(&["len", "hash", "priority", "mark"], 4)?)
                    .collect()
            }
            // `prog_type`, `insn_cnt` and `prog_name` are part of the ABI.
            Type::BpfAttributes => vec![
                place.integer(4),
                place.plus(4).integer(4),
                place.plus(48).read(Form::Text),
            ],
            Type::BpfProgram => {
                let name = self.member(member("aux")?.follow()?, "bpf_prog_aux", "name")?;
                [integers(&["type", "len"], 4)?, vec![name.read(Form::Text)]].concat()
            }
            Type::BpfMap => {
                let numbers = integers(&["map_type", "key_size", "value_size", "max_entries"], 4)?;
                [numbers, vec![member("name")?.read(Form::Text)]].concat()
            }
            Type::PerfEvent => {
                let attribute = |name| self.member(member("attr")?, "perf_event_attr", name);
                vec![
                    attribute("type")?.integer(4),
                    attribute("config")?.integer(8),
                    attribute("probe_offset")?.integer(8),
                    attribute("kprobe_func")?.follow()?.user().read(Form::Text),
                ]
            }
            Type::Credentials => {
                let ids = [
                    "uid", "gid", "euid", "egid", "suid", "sgid", "fsuid", "fsgid",
                ];
                let sets = ["cap_permitted", "cap_effective", "cap_inheritable"];
                [integers(&ids, 4)?, integers(&sets, 8)?].concat()
            }
            Type::UserNamespace => {
                let inode = self.member(member("ns")?, "ns_common", "inum")?;
                [
                    integers(&["level", "owner", "group"], 4)?,
                    vec![inode.integer(4)],
                ]
                .concat()
            }
        })
    }
}

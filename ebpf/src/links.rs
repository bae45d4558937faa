//! Attaching, switching and detaching programs so that traffic never meets a gap.

use std::ffi::CStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use aya::programs::tc::{
    NlOptions, SchedClassifierLink, TcAttach, TcError, TcHandle, qdisc_add_clsact,
};
use aya::programs::{ProgramError, SchedClassifier, TcAttachType};
use nix::net::if_::if_indextoname;
use nix::sys::statfs::{CGROUP2_SUPER_MAGIC, fstatfs};

use crate::Error;
use crate::pins::{self, Pins};
use crate::programs::{Hook, Programs, SOCKET_PROGRAMS};
use crate::qdisc;
use crate::sys::bpf::{self, AttachType, LinkInfo};

/// Priorities of our filters on clsact, the best first. Priority and handle are how our filters are found again.
/// Filters run by priority, and one that does not hand a packet on keeps it from those behind. The first priority is
/// not available if somebody's filter of another kind has it.
const FILTER_PRIORITIES: [u16; 2] = [1, 0xc1];
/// Handle of our filters on clsact.
const FILTER_HANDLE: TcHandle = TcHandle::new(0, FILTER_NUMBER);
/// The same as a number.
const FILTER_NUMBER: u16 = 0xc1a5;
/// Why nothing can be attached with links.
const NO_TCX: &str = "this kernel has no tcx (6.6 or newer has): set attach_mode to auto or clsact";
/// Why there is no such queueing discipline.
const NO_CLSACT: &str = "this kernel has no clsact queueing discipline (module sch_ingress)";
/// End of the name of a pin that is about to replace another.
const NEXT_SUFFIX: &str = "_next";

/// How programs are attached to interfaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttachMode {
    /// tcx links (kernel 6.6 and later).
    Tcx,
    /// Filters on a clsact qdisc.
    Clsact,
}

impl AttachMode {
    /// The best mode that this kernel has.
    #[must_use]
    pub fn detect() -> Self {
        if bpf::tcx_supported() {
            Self::Tcx
        } else {
            Self::Clsact
        }
    }
}

/// Interfaces at which a pin says that something is attached, sorted.
pub(crate) fn attached(pins: &Pins) -> Result<Vec<(Hook, u32)>, Error> {
    let mut found = Vec::new();
    for dir in [pins.links(), pins.filters()] {
        found.extend(pins::names(&dir)?.iter().filter_map(|name| parse(name)));
    }
    found.sort_unstable();
    found.dedup();
    Ok(found)
}

/// Hook and interface in the name of a pin.
fn parse(name: &str) -> Option<(Hook, u32)> {
    let (hook, ifindex) = name.rsplit_once('-')?;
    let hook = Hook::ALL.into_iter().find(|known| known.name() == hook)?;
    Some((hook, ifindex.parse().ok()?))
}

/// Detaches links that another build knows and this one does not: nobody would switch or remove them.
pub(crate) fn detach_unknown(pins: &Pins) -> Result<(), Error> {
    let is_known = |name: &str| {
        parse(name).is_some() || SOCKET_PROGRAMS.iter().any(|(known, _)| *known == name)
    };
    for name in pins::names(&pins.links())? {
        if !is_known(&name) {
            detach_link(&pins.links().join(name))?;
        }
    }
    for name in pins::names(&pins.filters())? {
        if parse(&name).is_some() {
            continue;
        }
        // The half of a replacement that was cut off belongs to a filter that is known.
        if !name.ends_with(NEXT_SUFFIX)
            && let Some((hook, ifindex)) = name.rsplit_once('-')
            && let Ok(ifindex) = ifindex.parse()
        {
            let direction = if hook.starts_with("to_") {
                TcAttachType::Egress
            } else {
                TcAttachType::Ingress
            };
            remove_filter(direction, ifindex).map_err(|error| Error::Interface {
                action: "detach",
                program: "of another build",
                ifindex,
                cause: error.to_string(),
            })?;
        }
        pins::remove(&pins.filters().join(name))?;
    }
    Ok(())
}

/// Makes `hook`'s program run at the interface: attaches it, or puts it in the place of what is attached.
pub(crate) fn attach(
    pins: &Pins,
    programs: &mut Programs,
    mode: AttachMode,
    hook: Hook,
    ifindex: u32,
) -> Result<(), Error> {
    programs.load_hook(hook)?;
    match mode {
        _ if hook == Hook::Driver => attach_xdp(pins, programs, ifindex),
        AttachMode::Tcx => {
            attach_tcx(pins, programs, hook, ifindex)?;
            detach_filter(pins, hook, ifindex)
        }
        AttachMode::Clsact => {
            attach_filter(pins, programs, hook, ifindex)?;
            detach_link(&pins.links().join(pin_name(hook, ifindex)))
        }
    }
}

/// Detaches `hook`'s program from the interface, however it was attached; the interface may be gone.
pub(crate) fn detach(pins: &Pins, hook: Hook, ifindex: u32) -> Result<(), Error> {
    detach_link(&pins.links().join(pin_name(hook, ifindex)))?;
    detach_filter(pins, hook, ifindex)
}

fn pin_name(hook: Hook, ifindex: u32) -> String {
    format!("{}-{ifindex}", hook.name())
}

fn next_name(hook: Hook, ifindex: u32) -> String {
    format!("{}{NEXT_SUFFIX}", pin_name(hook, ifindex))
}

fn attach_xdp(pins: &Pins, programs: &Programs, ifindex: u32) -> Result<(), Error> {
    let hook = Hook::Driver;
    let program = programs.fd(hook.name())?;
    let path = pins.links().join(pin_name(hook, ifindex));
    let switched = switch_link(&path, program, |link| link.ifindex() == ifindex);
    if switched.map_err(|e| interface_error("switch", hook, ifindex, e))? {
        return Ok(());
    }
    let name = interface_name(ifindex)?;
    let attached = bpf::link_xdp(program, ifindex).and_then(|link| bpf::pin(link.as_fd(), &path));
    attached.map_err(|error| {
        let cause = match error.raw_os_error() {
            Some(libc::EBUSY | libc::EEXIST) => format!("{name} has another XDP program"),
            _ => {
                format!("the driver of {name} has no XDP, or not with its MTU and queues: {error}")
            }
        };
        interface_failure("attach", hook, ifindex, cause)
    })
}

fn attach_tcx(pins: &Pins, programs: &Programs, hook: Hook, ifindex: u32) -> Result<(), Error> {
    let program = programs.fd(hook.name())?;
    let path = pins.links().join(pin_name(hook, ifindex));
    if !goes_first(pins, program, hook, ifindex)? {
        let switched = switch_link(&path, program, |link| link.ifindex() == ifindex);
        if switched.map_err(|e| interface_error("switch", hook, ifindex, e))? {
            return Ok(());
        }
        bpf::link_tcx(program, ifindex, tcx_direction(hook))
            .and_then(|link| bpf::pin(link.as_fd(), &path))
            .map_err(|e| {
                if bpf::tcx_supported() {
                    interface_error("attach", hook, ifindex, e)
                } else {
                    interface_failure("attach", hook, ifindex, NO_TCX.to_owned())
                }
            })?;
    }
    Ok(())
}

/// Moves our program before those of others, if it stands behind some: makes a new link in front, then detaches the
/// former one. False: it stands behind none, or the link runs this very program, which the kernel takes once only.
fn goes_first(
    pins: &Pins,
    program: BorrowedFd<'_>,
    hook: Hook,
    ifindex: u32,
) -> Result<bool, Error> {
    let failed = |e| interface_error("move", hook, ifindex, e);
    let path = pins.links().join(pin_name(hook, ifindex));
    let former = match bpf::get_pinned(&path) {
        Ok(link) => link,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        Err(error) => return Err(failed(error)),
    };
    let standing = standing(pins, hook, ifindex).map_err(failed)?;
    if !standing.is_attached || standing.before.is_empty() {
        return Ok(false);
    }
    let link = match bpf::link_tcx(program, ifindex, tcx_direction(hook)) {
        Err(error) if error.raw_os_error() == Some(libc::EEXIST) => return Ok(false),
        made => made.map_err(failed)?,
    };
    let next = pins.links().join(next_name(hook, ifindex));
    pins::remove(&next)?;
    bpf::pin(link.as_fd(), &next)
        .and_then(|()| std::fs::rename(&next, &path))
        .map_err(|e| pins::failed("pin the link at", &path, e))?;
    match bpf::link_detach(former.as_fd()) {
        Err(error) if error.raw_os_error() != Some(libc::ENOLINK) => Err(failed(error)),
        _ => Ok(true),
    }
}

const fn tcx_direction(hook: Hook) -> AttachType {
    if hook.is_egress() {
        AttachType::TcxEgress
    } else {
        AttachType::TcxIngress
    }
}

/// Place of one of our programs among those of others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Standing {
    /// False: somebody has taken it away.
    pub(crate) is_attached: bool,
    /// Names of programs that run before it.
    pub(crate) before: Vec<String>,
}

/// Looks where `hook`'s program stands at an interface.
pub(crate) fn standing(pins: &Pins, hook: Hook, ifindex: u32) -> io::Result<Standing> {
    let mut standing = Standing::default();
    let path = pins.links().join(pin_name(hook, ifindex));
    let ours = match bpf::get_pinned(&path) {
        Ok(link) if hook == Hook::Driver => {
            standing.is_attached = bpf::link_info(link.as_fd())?.ifindex() == ifindex;
            return Ok(standing);
        }
        Ok(link) => Some(bpf::link_info(link.as_fd())?.program_id),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => return Err(error),
    };
    let programs = match bpf::tcx_programs(ifindex, tcx_direction(hook)) {
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Vec::new(),
        programs => programs?,
    };
    for id in programs {
        if Some(id) == ours {
            standing.is_attached = true;
            return Ok(standing);
        }
        match bpf::program_name(id) {
            // It has gone since.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            name => standing.before.push(name?),
        }
    }
    if ours.is_none() && hook != Hook::Driver {
        // They run behind all that is attached with tcx.
        for filter in qdisc::filters(ifindex, hook.is_egress())? {
            if filter.handle == u32::from(FILTER_NUMBER) {
                standing.is_attached = true;
                return Ok(standing);
            }
            // Some kinds have several entries for one filter.
            if standing.before.last() != Some(&filter.name) {
                standing.before.push(filter.name);
            }
        }
    }
    Ok(standing)
}

/// Switches the pinned link to `program`. False: there is no such link, or no longer one to this target; its pin is removed.
fn switch_link(
    path: &Path,
    program: BorrowedFd<'_>,
    is_ours: impl FnOnce(&LinkInfo) -> bool,
) -> io::Result<bool> {
    let link = match bpf::get_pinned(path) {
        Ok(link) => link,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        Err(error) => return Err(error),
    };
    if is_ours(&bpf::link_info(link.as_fd())?) {
        match bpf::link_update(link.as_fd(), program) {
            Err(error) if error.raw_os_error() == Some(libc::ENOLINK) => {}
            result => return result.map(|()| true),
        }
    }
    unlink(link.as_fd(), path)?;
    Ok(false)
}

fn unlink(link: BorrowedFd<'_>, path: &Path) -> io::Result<()> {
    match bpf::link_detach(link) {
        // `ENOLINK`: the interface or cgroup of the link is gone.
        Err(error) if error.raw_os_error() != Some(libc::ENOLINK) => return Err(error),
        _ => {}
    }
    std::fs::remove_file(path)
}

fn detach_link(path: &Path) -> Result<(), Error> {
    let detached = match bpf::get_pinned(path) {
        Ok(link) => unlink(link.as_fd(), path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    };
    detached.map_err(|e| pins::failed("detach the link", path, e))
}

pub(crate) fn interface_name(ifindex: u32) -> Result<String, Error> {
    // `nix` reports no error for an interface that is gone, but an empty name.
    let name = if_indextoname(ifindex).ok().filter(|name| !name.is_empty());
    name.as_deref()
        .and_then(|name| CStr::to_str(name).ok())
        .map(str::to_owned)
        .ok_or(Error::InterfaceGone { ifindex })
}

fn attach_filter(
    pins: &Pins,
    programs: &mut Programs,
    hook: Hook,
    ifindex: u32,
) -> Result<(), Error> {
    let interface = interface_name(ifindex)?;
    match qdisc_add_clsact(ifindex) {
        Err(error) if tc_errno(&error) != Some(libc::EEXIST) => {
            let error = match tc_errno(&error) {
                Some(libc::ENOENT) => io::Error::other(NO_CLSACT),
                Some(errno) => io::Error::from_raw_os_error(errno),
                None => io::Error::other(error),
            };
            return Err(interface_error(
                "add a clsact qdisc for",
                hook,
                ifindex,
                error,
            ));
        }
        Err(_) if hook.is_egress() => {
            let is_plain = qdisc::is_plain_ingress(ifindex)
                .map_err(|e| interface_error("ask for the qdisc for", hook, ifindex, e))?;
            if is_plain {
                let cause = format!(
                    "{interface} has an ingress qdisc, which has no egress hook: put clsact in its place, which takes the \
                     same filters (`tc qdisc del dev {interface} ingress && tc qdisc add dev {interface} clsact`)"
                );
                return Err(interface_failure("attach", hook, ifindex, cause));
            }
        }
        _ => {}
    }
    let classifier = programs.classifier(hook.name())?;
    let [best, other] = FILTER_PRIORITIES;
    match add_filter(classifier, ifindex, direction(hook), best) {
        // Somebody's filters of another kind, or for some packets only, have that priority.
        Err(error) if errno(&error) == Some(libc::EINVAL) => {
            add_filter(classifier, ifindex, direction(hook), other)
        }
        Ok(()) => remove_filter_of(direction(hook), ifindex, other),
        refused => refused,
    }
    .map_err(|e| interface_error("attach", hook, ifindex, into_io(e)))?;

    let path = pins.filters().join(pin_name(hook, ifindex));
    let next = pins.filters().join(next_name(hook, ifindex));
    pins::remove(&next)?;
    bpf::pin(programs.fd(hook.name())?, &next)
        .and_then(|()| std::fs::rename(&next, &path))
        .map_err(|e| pins::failed("pin the program at", &path, e))
}

/// Makes the program run as our filter of that priority, in the place of the one that is there.
fn add_filter(
    classifier: &mut SchedClassifier,
    ifindex: u32,
    direction: TcAttachType,
    priority: u16,
) -> Result<(), ProgramError> {
    let options = NlOptions {
        priority,
        handle: FILTER_HANDLE,
        classid: None,
    };
    let new = classifier.attach(
        ifindex,
        TcAttach::Netlink {
            parent: direction.into(),
            options,
        },
    );
    let attached = match new {
        Err(error) if errno(&error) == Some(libc::EEXIST) => {
            our_filter(direction, ifindex, priority)
                .map_err(TcError::from)
                .map_err(ProgramError::from)
                .and_then(|filter| classifier.attach_to_link(filter))
        }
        attached => attached,
    };
    // aya's drop would detach it.
    attached
        .and_then(|id| classifier.take_link(id))
        .map(std::mem::forget)
}

/// Direction of the hook's filter on clsact.
const fn direction(hook: Hook) -> TcAttachType {
    if hook.is_egress() {
        TcAttachType::Egress
    } else {
        TcAttachType::Ingress
    }
}

fn our_filter(
    direction: TcAttachType,
    ifindex: u32,
    priority: u16,
) -> io::Result<SchedClassifierLink> {
    SchedClassifierLink::attached(ifindex, direction.into(), priority, FILTER_HANDLE, None)
}

/// Removes our filter of that priority; none is fine, as is no interface.
fn remove_filter_of(
    direction: TcAttachType,
    ifindex: u32,
    priority: u16,
) -> Result<(), ProgramError> {
    let removed = our_filter(direction, ifindex, priority)
        .map_err(|e| ProgramError::from(TcError::from(e)))
        .and_then(aya::programs::links::Link::detach);
    match removed {
        // The filter or its qdisc is gone, or the interface.
        Err(error)
            if !matches!(
                errno(&error),
                Some(libc::ENOENT | libc::EINVAL | libc::ENODEV)
            ) =>
        {
            Err(error)
        }
        _ => Ok(()),
    }
}

fn detach_filter(pins: &Pins, hook: Hook, ifindex: u32) -> Result<(), Error> {
    let path = pins.filters().join(pin_name(hook, ifindex));
    if !path.exists() {
        return Ok(());
    }
    remove_filter(direction(hook), ifindex)
        .map_err(|error| interface_error("detach", hook, ifindex, error))?;
    pins::remove(&path)
}

/// Removes our filter from an interface; one that is gone, or whose interface is, is fine.
fn remove_filter(direction: TcAttachType, ifindex: u32) -> io::Result<()> {
    // On a plain `ingress` discipline this would remove the filter for the way in.
    if matches!(direction, TcAttachType::Egress) {
        match qdisc::is_plain_ingress(ifindex) {
            Ok(false) => {}
            Err(error) if error.raw_os_error() != Some(libc::ENODEV) => return Err(error),
            _ => return Ok(()),
        }
    }
    FILTER_PRIORITIES
        .into_iter()
        .try_for_each(|priority| remove_filter_of(direction, ifindex, priority))
        .map_err(into_io)
}

fn tc_errno(error: &TcError) -> Option<i32> {
    match error {
        TcError::NetlinkError(error) => error.raw_os_error(),
        TcError::IoError(error) => error.raw_os_error(),
        _ => None,
    }
}

fn errno(error: &ProgramError) -> Option<i32> {
    match error {
        ProgramError::TcError(error) => tc_errno(error),
        ProgramError::NetlinkError(error) => error.raw_os_error(),
        ProgramError::SyscallError(error) => error.io_error.raw_os_error(),
        _ => None,
    }
}

fn into_io(error: ProgramError) -> io::Error {
    errno(&error).map_or_else(|| io::Error::other(error), io::Error::from_raw_os_error)
}

fn interface_error(action: &'static str, hook: Hook, ifindex: u32, error: io::Error) -> Error {
    match error.raw_os_error() {
        Some(libc::ENODEV | libc::ENXIO) => Error::InterfaceGone { ifindex },
        _ => interface_failure(action, hook, ifindex, error.to_string()),
    }
}

fn interface_failure(action: &'static str, hook: Hook, ifindex: u32, cause: String) -> Error {
    Error::Interface {
        action,
        program: hook.name(),
        ifindex,
        cause,
    }
}

/// Makes the socket programs run for the sockets of `cgroup` and below: attaches or switches them.
pub(crate) fn attach_cgroup(pins: &Pins, programs: &Programs, cgroup: &Path) -> Result<(), Error> {
    let failed = |action, program, source| Error::Cgroup {
        action,
        program,
        path: cgroup.to_owned(),
        source,
    };
    let (dir, id) = open_cgroup(cgroup).map_err(|e| failed("attach programs", "socket_*", e))?;
    for (name, attach_type) in SOCKET_PROGRAMS {
        let program = programs.fd(name)?;
        let path = pins.links().join(name);
        let switched = switch_link(&path, program, |link| link.cgroup_id() == id);
        if !switched.map_err(|e| failed("switch", name, e))? {
            match attach_socket_program(program, &dir, attach_type, &path) {
                // Accelerators of sidecars take this hook exclusively. Traffic does not depend on it.
                Err(error)
                    if attach_type == AttachType::SockOps
                        && error.raw_os_error() == Some(libc::EPERM) => {}
                result => result.map_err(|e| failed("attach", name, e))?,
            }
        }
    }
    Ok(())
}

/// Returns whether the link of a socket program is detached or deleted.
pub(crate) fn has_lost_cgroup(pins: &Pins) -> bool {
    SOCKET_PROGRAMS.iter().any(|(name, attach_type)| {
        match bpf::get_pinned(&pins.links().join(name)) {
            Ok(link) => bpf::link_info(link.as_fd()).is_ok_and(|link| link.cgroup_id() == 0),
            Err(error) => {
                error.kind() == io::ErrorKind::NotFound && *attach_type != AttachType::SockOps
            }
        }
    })
}

/// The folder and the cgroup's id, which is its inode number.
fn open_cgroup(path: &Path) -> io::Result<(File, u64)> {
    let dir = File::open(path)?;
    if fstatfs(&dir)?.filesystem_type() != CGROUP2_SUPER_MAGIC {
        return Err(io::Error::other(
            "it is not in a cgroup2 hierarchy: name one that is in `cgroup`, or none (\"\") to do without services",
        ));
    }
    let id = dir.metadata()?.ino();
    Ok((dir, id))
}

fn attach_socket_program(
    program: BorrowedFd<'_>,
    cgroup: &File,
    attach_type: AttachType,
    path: &Path,
) -> io::Result<()> {
    let link = bpf::link_cgroup(program, cgroup.as_fd(), attach_type)?;
    bpf::pin(link.as_fd(), path)
}

/// Detaches the socket programs.
pub(crate) fn detach_cgroup(pins: &Pins) -> Result<(), Error> {
    SOCKET_PROGRAMS
        .iter()
        .try_for_each(|(name, _)| detach_link(&pins.links().join(name)))
}

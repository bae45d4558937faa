//! The argument of a policy's event as a short text.

use std::fmt;

use crate::tetragon::kprobe_argument::Arg;
use crate::tetragon::{BpfCmd, KprobeArgument};

fn endpoint(address: &str, port: u32) -> String {
    match address.contains(':') {
        true => format!("[{address}]:{port}"),
        false => format!("{address}:{port}"),
    }
}

impl fmt::Display for KprobeArgument {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(argument) = &self.arg else {
            return f.write_str("?");
        };
        match argument {
            Arg::StringArg(text)
            | Arg::KernelCapTArg(text)
            | Arg::CapInheritableArg(text)
            | Arg::CapPermittedArg(text)
            | Arg::CapEffectiveArg(text) => text.fmt(f),
            Arg::IntArg(number) => number.fmt(f),
            Arg::UintArg(number) => number.fmt(f),
            Arg::LongArg(number) => number.fmt(f),
            Arg::SizeArg(number) => number.fmt(f),
            Arg::BytesArg(bytes) => bytes.escape_ascii().fmt(f),
            Arg::PathArg(of) => of.path.fmt(f),
            Arg::FileArg(of) => of.path.fmt(f),
            Arg::LinuxBinprmArg(of) => of.path.fmt(f),
            Arg::ModuleArg(of) => of.name.fmt(f),
            Arg::CapabilityArg(of) => of.name.fmt(f),
            Arg::SockArg(of) => write!(
                f,
                "{} -> {}",
                endpoint(&of.saddr, of.sport),
                endpoint(&of.daddr, of.dport)
            ),
            Arg::SkbArg(of) => write!(
                f,
                "{} {} -> {}",
                of.protocol,
                endpoint(&of.saddr, of.sport),
                endpoint(&of.daddr, of.dport)
            ),
            Arg::NetDevArg(of) => of.name.fmt(f),
            Arg::BpfAttrArg(of) => write!(f, "{} {}", of.prog_type, of.prog_name),
            Arg::BpfProgArg(of) => write!(f, "{} {}", of.prog_type, of.prog_name),
            Arg::BpfMapArg(of) => write!(f, "{} {}", of.map_type, of.map_name),
            Arg::BpfCmdArg(number) => match BpfCmd::try_from(*number) {
                Ok(command) => command.as_str_name().fmt(f),
                Err(_) => number.fmt(f),
            },
            Arg::PerfEventArg(of) if of.kprobe_func.is_empty() => {
                write!(f, "{} {}", of.r#type, of.config)
            }
            Arg::PerfEventArg(of) => of.kprobe_func.fmt(f),
            Arg::SyscallId(of) => of.id.fmt(f),
            Arg::SockaddrArg(of) => endpoint(&of.addr, of.port).fmt(f),
            Arg::ProcessCredentialsArg(of) => write!(f, "euid {}", of.euid.unwrap_or(0)),
            Arg::UserNsArg(of) => write!(f, "user:[{}]", of.ns.unwrap_or_default().inum),
        }
    }
}

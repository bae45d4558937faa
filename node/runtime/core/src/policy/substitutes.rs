//! Tracepoints that stand for common functions where programs cannot attach to those.

use clustermesh_api::manifest::tracing::Values;
use clustermesh_ebpf_runtime::fetch::{Fetch, Form};
use clustermesh_ebpf_runtime::point::{EXEC, SYSCALL_ENTRY, SYSCALL_EXIT, TRACEPOINT};

use super::place::Origin::{self, Constant, Missing, Object, Register, Stored};
use super::place::Place;
use super::routes::{Route, Routes, syscall_number};
use super::{Fit, Kernel, Test};

const OPENS: &str = "open openat openat2 creat open_by_handle_at";
const SET_CREDENTIALS: &str =
    "setuid setgid setreuid setregid setresuid setresgid setfsuid setfsgid setgroups capset";

const FMODE_READ: u64 = 1;
const FMODE_WRITE: u64 = 2;
const MAY_WRITE: u32 = 2;
const MAY_READ: u32 = 4;
const S_IFMT: u64 = 0o170_000;
const S_IFSOCK: u128 = 0o140_000;
const MAP_ANONYMOUS: u64 = 0x20;
const CLONE_NEWUSER: u64 = 0x1000_0000;
const READING_MODULE: u32 = 2;
const IPPROTO_TCP: u128 = 6;
const IPPROTO_UDP: u128 = 17;
const TCP_SYN_SENT: u128 = 2;
const TCP_FIN_WAIT1: u128 = 4;
const TCP_LAST_ACK: u128 = 9;
const TCP_LISTEN: u128 = 10;

fn is_one_of(fetch: Fetch, numbers: &[u128]) -> Test {
    Test::new(
        fetch,
        false,
        Values::Ranges(numbers.iter().map(|&one| one..=one).collect()),
    )
}

fn has(place: Place, bits: u64) -> Test {
    Test::new(place.integer(4), false, Values::Mask(bits))
}

/// Routes through those of these system calls that the architecture has.
fn syscalls(kind: u32, names: &str, parameters: &[Origin], guards: &[Test]) -> Vec<Route> {
    let route = |number| Route {
        guards: guards.to_vec(),
        ..Route::new(kind | number, parameters.to_vec())
    };
    names
        .split(' ')
        .filter_map(syscall_number)
        .map(route)
        .collect()
}

/// The same after a call that has succeeded. The function has then returned 0.
fn after(names: &str, parameters: &[Origin], guards: &[Test]) -> Vec<Route> {
    let success = Test::new(Place::argument(1).integer(8), true, Values::Mask(1 << 63));
    returning(
        Constant(0),
        syscalls(
            SYSCALL_EXIT,
            names,
            parameters,
            &[guards, &[success]].concat(),
        ),
    )
}

fn returning(returned: Origin, routes: Vec<Route>) -> Vec<Route> {
    routes
        .into_iter()
        .map(|route| Route { returned, ..route })
        .collect()
}

impl Kernel<'_> {
    /// Returns no routes if nothing stands for the function.
    pub(super) fn substitute(&self, function: &str, at_return: bool) -> Fit<Routes> {
        if let Some(name) = function
            .strip_prefix("__sys_")
            .filter(|name| SET_CREDENTIALS.split(' ').any(|known| known == *name))
        {
            return Ok((
                vec![self.syscall(name, at_return)?],
                "sees only the 64-bit system call",
            ));
        }
        let found = self.of_files(function)?.or(self.of_sockets(function)?);
        Ok(found.or(self.of_privileges(function)?).unwrap_or_default())
    }

    fn traced(&self, name: &str, parameters: &[Origin], guards: &[Test]) -> Vec<Route> {
        Vec::from_iter(self.btf.tracepoint(name).map(|found| Route {
            guards: guards.to_vec(),
            ..Route::new(TRACEPOINT | found.id, parameters.to_vec())
        }))
    }

    fn of_files(&self, function: &str) -> Fit<Option<Routes>> {
        let (result, first) = (Place::argument(1), self.register(0)?);
        let opened = result.file()?;
        let at_open = "is seen when open returns, but not for exec, io_uring or 32-bit calls";
        let at_truncate = "is seen after truncate or ftruncate, but not for O_TRUNC";
        Ok(Some(match function {
            "security_file_open" => (after(OPENS, &[Object(opened)], &[]), at_open),
            "fd_install" => (
                after(
                    &format!("{OPENS} memfd_create"),
                    &[Stored(result), Object(opened)],
                    &[],
                ),
                at_open,
            ),
            "security_file_permission" => {
                let mode = self.member(opened, "file", "f_mode")?;
                let routes =
                    [(FMODE_READ, MAY_READ), (FMODE_WRITE, MAY_WRITE)].map(|(bit, access)| {
                        after(
                            OPENS,
                            &[Object(opened), Constant(access)],
                            &[has(mode, bit)],
                        )
                    });
                (
                    routes.concat(),
                    "is seen once when open returns, but not for inherited descriptors, io_uring or 32-bit calls",
                )
            }
            "security_mmap_file" => {
                let flags = self.register(3)?;
                let parameters = [
                    Object(self.register(4)?.file()?),
                    Register(self.register(2)?),
                    Register(flags),
                ];
                let of_file = Test::new(flags.integer(4), true, Values::Mask(MAP_ANONYMOUS));
                (
                    after("mmap", &parameters, &[of_file]),
                    "is seen when mmap of a file returns",
                )
            }
            "do_execveat_common" | "do_execve" => {
                let first = usize::from(function == "do_execve");
                let name =
                    self.pointee(Place::argument(2).follow()?, "linux_binprm", "filename")?;
                (
                    vec![Route::new(
                        EXEC,
                        [Missing, Origin::Text(name.read(Form::Text))][first..].to_vec(),
                    )],
                    "is seen when an exec has succeeded",
                )
            }
            "security_file_truncate" => (
                after("ftruncate", &[Object(first.file()?)], &[]),
                at_truncate,
            ),
            "security_path_truncate" => {
                let path = self.member(first.file()?, "file", "f_path")?;
                (
                    [
                        after("ftruncate", &[Object(path)], &[]),
                        after("truncate", &[Register(first)], &[]),
                    ]
                    .concat(),
                    at_truncate,
                )
            }
            "security_kernel_read_file" => {
                let parameters = [Object(first.file()?), Constant(READING_MODULE)];
                (
                    syscalls(SYSCALL_ENTRY, "finit_module", &parameters, &[]),
                    "is seen only for finit_module",
                )
            }
            _ => return Ok(None),
        }))
    }

    fn of_sockets(&self, function: &str) -> Fit<Option<Routes>> {
        let sock = Place::argument(0).follow()?;
        let speaks = |sock, protocol| {
            Fit::Ok(is_one_of(
                self.member(sock, "sock", "sk_protocol")?.integer(2),
                &[protocol],
            ))
        };
        let socket_of =
            |descriptor: Place| self.pointee(descriptor.file()?, "file", "private_data");
        // Only the process itself causes these states. Others are entered in interrupts.
        let enters = |states: &[u128]| {
            let guards = [
                is_one_of(Place::argument(2).integer(4), states),
                speaks(sock, IPPROTO_TCP)?,
            ];
            Fit::Ok(self.traced("inet_sock_set_state", &[Object(sock)], &guards))
        };
        Ok(Some(match function {
            "tcp_connect" => (
                enters(&[TCP_SYN_SENT])?,
                "is seen before the socket has its source port and state",
            ),
            "tcp_close" => (
                enters(&[TCP_FIN_WAIT1, TCP_LAST_ACK])?,
                "is seen when the process sends its FIN, but not after a reset",
            ),
            "inet_csk_listen_start" => (
                enters(&[TCP_LISTEN])?,
                "is seen when the socket changes its state",
            ),
            "tcp_sendmsg" | "udp_sendmsg" => {
                let protocol = if function == "tcp_sendmsg" {
                    IPPROTO_TCP
                } else {
                    IPPROTO_UDP
                };
                let sent = Stored(Place::argument(1));
                let routes = self.traced(
                    "sock_send_length",
                    &[Object(sock), Missing, sent],
                    &[speaks(sock, protocol)?],
                );
                (returning(sent, routes), "is seen after the data was sent")
            }
            "inet_csk_accept" => {
                let listener = self.pointee(socket_of(self.register(0)?)?, "socket", "sk")?;
                let accepted = self.pointee(socket_of(Place::argument(1))?, "socket", "sk")?;
                let routes = after(
                    "accept accept4",
                    &[Object(listener)],
                    &[speaks(accepted, IPPROTO_TCP)?],
                );
                (
                    returning(Object(accepted), routes),
                    "is seen when accept returns, but not for io_uring or 32-bit calls",
                )
            }
            "security_socket_connect" => {
                let descriptor = self.register(0)?;
                let inode = self.pointee(descriptor.file()?, "file", "f_inode")?;
                let format = Fetch {
                    ignored: !S_IFMT,
                    ..self.member(inode, "inode", "i_mode")?.integer(2)
                };
                let parameters = [
                    Object(socket_of(descriptor)?),
                    Register(self.register(1)?),
                    Register(self.register(2)?),
                ];
                let routes = syscalls(
                    SYSCALL_ENTRY,
                    "connect",
                    &parameters,
                    &[is_one_of(format, &[S_IFSOCK])],
                );
                (
                    routes,
                    "is seen when connect begins, but not for io_uring or 32-bit calls",
                )
            }
            _ => return Ok(None),
        }))
    }

    fn of_privileges(&self, function: &str) -> Fit<Option<Routes>> {
        let credentials = [Object(self.pointee(
            Place::task(),
            "task_struct",
            "cred",
        )?)];
        let of_user = [has(self.register(0)?, CLONE_NEWUSER)];
        let stored = |index| Stored(Place::argument(index));
        let nearby = "is seen at the nearest tracepoint";
        Ok(Some(match function {
            "commit_creds" => (
                [
                    after(SET_CREDENTIALS, &credentials, &[]),
                    after("unshare", &credentials, &of_user),
                ]
                .concat(),
                "is seen after set*id, setgroups, capset and unshare, but not for exec, setns or prctl",
            ),
            "create_user_ns" => (
                syscalls(SYSCALL_ENTRY, "unshare clone", &credentials, &of_user),
                "is seen when unshare or clone begins, but not for clone3",
            ),
            "switch_task_namespaces" => (
                after("setns unshare", &[Object(Place::task())], &[]),
                "is seen after setns and unshare",
            ),
            "cap_capable" => (
                returning(
                    stored(4),
                    self.traced("cap_capable", &[0, 1, 3].map(stored), &[]),
                ),
                nearby,
            ),
            "do_init_module" => (self.traced("module_load", &[stored(0)], &[]), nearby),
            "free_module" => (self.traced("module_free", &[stored(0)], &[]), nearby),
            "security_kernel_module_request" => {
                (self.traced("module_request", &[stored(0)], &[]), nearby)
            }
            _ => return Ok(None),
        }))
    }
}

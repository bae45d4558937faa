//! Facts about kernel functions that hold on every supported kernel. With them, `apply` refuses what no node could load.

/// Functions that act for the current process, with the types of their parameters. `nop` stands for one that a node checks.
const SIGNATURES: &[(&str, &[&str])] = &[
    ("cap_capable", &["cred", "user_namespace", "int", "int"]),
    ("commit_creds", &["cred"]),
    ("create_user_ns", &["cred"]),
    ("do_execve", &["filename", "nop", "nop"]),
    (
        "do_execveat_common",
        &["int", "filename", "nop", "nop", "int"],
    ),
    ("do_init_module", &["module"]),
    ("fd_install", &["int", "file"]),
    ("free_module", &["module"]),
    ("inet_csk_accept", &["sock", "nop", "nop", "nop"]),
    ("inet_csk_listen_start", &["sock", "nop"]),
    ("security_bprm_check", &["linux_binprm"]),
    ("security_bprm_creds_from_file", &["linux_binprm", "file"]),
    ("security_file_open", &["file"]),
    ("security_file_permission", &["file", "int"]),
    ("security_file_truncate", &["file"]),
    ("security_kernel_module_request", &["string"]),
    ("security_kernel_read_file", &["file", "int", "int"]),
    ("security_mmap_file", &["file", "int", "int"]),
    ("security_path_truncate", &["path"]),
    ("security_socket_connect", &["socket", "sockaddr", "int"]),
    ("switch_task_namespaces", &["nop", "nop"]),
    ("tcp_close", &["sock", "int"]),
    ("tcp_connect", &["sock"]),
    ("tcp_sendmsg", &["sock", "nop", "int"]),
    ("udp_sendmsg", &["sock", "nop", "int"]),
];

/// Families of `security_*` functions that check a request of the current process. Others also run in interrupts.
const CHECKS: &str = "bpf bprm_ cap create_user_ns file_ inode_ kernel_ mmap_ move_mount path_ perf_event_ ptrace_ sb_ settime socket_ task_";

/// Further functions that run only for a system call or a fault of the current process.
const OF_PROCESS: &str = "__sock_create bpf_check do_dup2 do_filp_open do_linkat do_mkdirat do_mount do_renameat2 do_symlinkat \
    do_unlinkat force_sig_fault inet6_bind inet_bind inet_listen override_creds path_mount revert_creds set_fs_pwd set_fs_root \
    tcp_v4_connect tcp_v6_connect tty_ioctl tty_write udpv6_sendmsg userns_install";
/// The same, by prefix.
const FAMILIES_OF_PROCESS: [&str; 4] = ["__sys_", "do_sys_", "ksys_", "vfs_"];

/// Those of [`SIGNATURES`] after which another CPU may free an argument.
const RELEASING: &str =
    "do_execve do_execveat_common do_init_module fd_install free_module tcp_close";

/// System calls, and the checks that precede all their effects.
const SYSCALL_CHECKS: &[(&str, &[&str])] = &[
    ("socket", &["security_socket_create"]),
    ("connect", &["security_socket_connect"]),
    ("bind", &["security_socket_bind"]),
    ("listen", &["security_socket_listen"]),
    (
        "open openat openat2 creat",
        &["security_path_mknod", "security_file_open"],
    ),
    ("read write", &["security_file_permission"]),
    ("link linkat", &["security_path_link"]),
    ("symlink symlinkat", &["security_path_symlink"]),
    (
        "unlink unlinkat rmdir",
        &["security_path_unlink", "security_path_rmdir"],
    ),
    ("mkdir mkdirat", &["security_path_mkdir"]),
    ("rename renameat renameat2", &["security_path_rename"]),
    ("chmod fchmod fchmodat", &["security_path_chmod"]),
    ("chown lchown fchown fchownat", &["security_path_chown"]),
    ("chroot", &["security_path_chroot"]),
    ("mount", &["security_sb_mount"]),
    ("execve execveat", &["security_bprm_creds_for_exec"]),
    ("setuid setreuid setresuid", &["security_task_fix_setuid"]),
    ("bpf", &["security_bpf"]),
];

fn has(names: &str, name: &str) -> bool {
    names.split(' ').any(|known| known == name)
}

/// Returns the checks at which a system call can be denied.
pub(super) fn checks_of(syscall: &str) -> &'static [&'static str] {
    let found = SYSCALL_CHECKS.iter().find(|(names, _)| has(names, syscall));
    found.map_or(&[], |(_, checks)| checks)
}

/// Returns whether the function never runs in an interrupt.
pub(super) fn is_of_process(function: &str) -> bool {
    is_check(function)
        || signature(function).is_some()
        || has(OF_PROCESS, function)
        || FAMILIES_OF_PROCESS
            .iter()
            .any(|of| function.starts_with(of))
}

/// Returns whether the function's arguments are known to outlive the call.
pub(super) fn keeps_arguments(function: &str) -> bool {
    is_check(function) || (signature(function).is_some() && !has(RELEASING, function))
}

pub(super) fn signature(function: &str) -> Option<&'static [&'static str]> {
    let found = SIGNATURES.iter().find(|(name, _)| *name == function);
    found.map(|(_, types)| *types)
}

/// Returns whether the function decides on a request of the current process.
pub(super) fn is_check(function: &str) -> bool {
    let name = function.strip_prefix("security_").unwrap_or_default();
    let is_deferred = name.contains("free") || name == "file_send_sigiotask";
    !is_deferred && CHECKS.split(' ').any(|family| name.starts_with(family))
}

//! Entry point of `clustermesh-vm`.

fn main() -> std::process::ExitCode {
    clustermesh_process::stamp!();
    #[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
    clustermesh_process::static_glibc::use_builtin_name_services();
    clustermesh_vm_agent::main()
}

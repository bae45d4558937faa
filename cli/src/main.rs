//! Entry point of `clustermesh`.

#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod static_glibc;

fn main() -> std::process::ExitCode {
    clustermesh_process::stamp!();
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    static_glibc::use_builtin_name_services();
    clustermesh_cli::main()
}

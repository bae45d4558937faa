//! A release links the CLI and the VMs' agent statically, so that they run on any distribution.
#![expect(unsafe_code, reason = "__nss_configure_lookup has no safe wrapper")]

use std::ffi::{c_char, c_int};

unsafe extern "C" {
    fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
}

/// Limits a static program to the name services that glibc has built in. Call it before threads start.
///
/// `/etc/nsswitch.conf` may name modules such as `mdns4_minimal`. They would load the machine's glibc beside ours, which can crash.
pub fn use_builtin_name_services() {
    for (database, services) in [(c"hosts", c"files dns"), (c"passwd", c"files")] {
        // SAFETY: both strings end with NUL and are static. No other thread looks a name up yet.
        unsafe { __nss_configure_lookup(database.as_ptr(), services.as_ptr()) };
    }
}

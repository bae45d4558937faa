//! Names a caller in the history.

use super::Caller;

impl Caller {
    /// The same, by a certificate with this UID. `is_vouched`: the issuer has chosen that, and not the holder.
    #[must_use]
    pub fn with_user_id(self, user_id: Option<String>, is_vouched: bool) -> Self {
        Self {
            user_id,
            is_vouched,
            ..self
        }
    }

    /// The UID, if it may decide about permissions.
    pub(super) fn vouched_name(&self) -> Option<&str> {
        self.user_id.as_deref().filter(|_| self.is_vouched)
    }

    /// The name by which `ca revoke user` means the caller.
    #[must_use]
    pub fn user_name(&self) -> Option<String> {
        let name = self.user_id.as_deref().or(self.common_name.as_deref());
        name.map(str::to_owned)
    }

    /// `NAME at ADDRESS`. `user` is the owner of the call's token, if it has one.
    #[must_use]
    pub fn describe(&self, user: Option<&str>) -> String {
        let name = user
            .or(self.user_id.as_deref())
            .or(self.common_name.as_deref())
            .unwrap_or("local");
        // Port-forwards come from loopback, which says nothing.
        match self.address.filter(|address| !address.is_loopback()) {
            Some(address) => format!("{name} at {address}"),
            None => name.to_owned(),
        }
    }
}

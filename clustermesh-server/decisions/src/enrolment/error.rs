//! Reasons to refuse a token, a request or a machine.

use super::MAX_TOKENS;

/// Why a token or a machine is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EnrolmentError {
    /// No such token, or a wrong secret. The error does not say which, so that it confirms no guessed id.
    #[error("the token is not known: make one with `clustermesh vm token create`")]
    UnknownToken,
    /// Another cluster made the token.
    #[error("the token is of cluster {token}, this is cluster {own}: use a token of {own}")]
    OtherCluster {
        /// The token's cluster.
        token: String,
        /// This cluster.
        own: String,
    },
    /// The token has expired.
    #[error(
        "token {id} expired {seconds} s ago: make another one with `clustermesh vm token create`"
    )]
    Expired {
        /// The token.
        id: String,
        /// Time since it expired.
        seconds: i64,
    },
    /// The token has no uses left.
    #[error(
        "token {id} has enrolled {uses} machines, which is its limit: make another one with `clustermesh vm token create`"
    )]
    UsedUp {
        /// The token.
        id: String,
        /// Its limit.
        uses: u32,
    },
    /// A group's token has no uses left today.
    #[error(
        "token {id} has enrolled {uses} machines within a day, which is its limit: wait, or make another one with `clustermesh vm \
         token create --group`"
    )]
    UsedUpToday {
        /// The token.
        id: String,
        /// Its limit.
        uses: u32,
    },
    /// Another member of the same group has the name.
    #[error(
        "another machine of this group is called {0}: this one takes the name over once that has no session and answers no probe. \
         If both are to run, choose another name with --name"
    )]
    Predecessor(String),
    /// A machine with a group's token still uses its revoked key.
    #[error("machine {0} was revoked, and its key with it: it can join only with a new key")]
    KeyRevoked(String),
    /// A name or label that breaks its rule.
    #[error("{0}")]
    Invalid(String),
    /// Another node or Workload has the name.
    #[error(
        "{object} exists already: choose another name with --name, or remove the old machine with `clustermesh vm revoke`"
    )]
    NameTaken {
        /// The node or Workload that has the name.
        object: String,
    },
    /// The machine was revoked and still uses the revoked key.
    #[error(
        "machine {0} was revoked, and its key with it: run `clustermesh-vm leave` on it, then join again"
    )]
    Revoked(String),
    /// The machine's certificate is no longer valid, and its key does not entitle it to a new one.
    #[error(
        "machine {0} cannot come back by its key. If it was offline for too long, let it join with a new command from `clustermesh vm \
         token create`. If it was revoked, run `clustermesh-vm leave` on it before"
    )]
    NoWayBack(String),
    /// No machine of that name joined with a token.
    #[error("machine {0} is not known: `clustermesh vm list` shows the machines")]
    UnknownMachine(String),
    /// The cluster has reached its limit of tokens.
    #[error(
        "there are {MAX_TOKENS} tokens, which is the limit: revoke some with `clustermesh vm token revoke`"
    )]
    TooManyTokens,
    /// The operator does not let the machine in.
    #[error(
        "the operator has refused to enrol {0}. If that was a mistake: `clustermesh vm approve {0} --machine-key`, with the key that \
         `clustermesh-vm key` prints on the machine"
    )]
    Denied(String),
    /// No machine asks to join under this name, or none with this key.
    #[error(
        "no machine with that key asks to join as {0}: `clustermesh vm pending` lists those that ask. To approve a machine \
         beforehand, give all 64 letters that `clustermesh-vm key` prints there as --machine-key"
    )]
    NoRequest(String),
    /// Several machines ask to join under this name.
    #[error(
        "{count} machines ask to join as {node}: choose one with --machine-key, and the key that this machine has printed"
    )]
    SeveralRequests {
        /// The name.
        node: String,
        /// Number of requests for it.
        count: usize,
    },
    /// A signed token that does not count here.
    #[error("{0}")]
    Untrusted(String),
    /// A limit of the cluster is reached.
    #[error("{0}")]
    Limit(String),
    /// Bookkeeping that this version cannot read.
    #[error("record {key} is damaged: {reason}")]
    Damaged {
        /// The key.
        key: String,
        /// Why it cannot be read.
        reason: String,
    },
}

//! Why the roster stays as it is.

use clustermesh_api::limits::{MAX_FOUNDERS, MAX_INVITATIONS, MAX_MEMBERS, MAX_ROSTER_BYTES};

/// Each text names the remedy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RosterError {
    /// A name, group, duration or card is malformed.
    #[error("{0}")]
    Invalid(String),
    /// The stored value, or a founder's message.
    #[error("cannot read the roster: {0}; upgrade this cluster if others run a later release")]
    Unreadable(String),
    /// It has never joined, or was removed.
    #[error(
        "this cluster is in no mesh; start one with `clustermesh mesh init`, or use an invitation with `clustermesh mesh join`"
    )]
    InNoMesh,
    /// `init` or `join` in a member.
    #[error("this cluster is already in a mesh; run `clustermesh mesh leave` first")]
    InMesh,
    /// The founders' names.
    #[error("this cluster is no founder; run the command in one of these: {0}")]
    NoFounder(String),
    /// Claims came from it nevertheless.
    #[error("{0} is no founder any more")]
    Ousted(String),
    /// No present member has the name.
    #[error("{0} is no member; `clustermesh mesh members` lists them")]
    UnknownMember(String),
    /// A link names it.
    #[error("no member is in group {0}; `clustermesh mesh members` lists the groups")]
    UnknownGroup(String),
    /// There is nothing to unlink.
    #[error("groups {0} and {1} are not linked; `clustermesh mesh members` lists the links")]
    UnknownLink(String, String),
    /// There is nothing to revoke.
    #[error(
        "this founder holds no open invitation for {0}; run `clustermesh mesh invitations` in each founder"
    )]
    UnknownInvitation(String),
    /// Another founder must take over its claims.
    #[error(
        "a founder cannot remove, demote or replace itself; run the command in another founder"
    )]
    OwnStanding,
    /// An invitation without `replace`.
    #[error(
        "{name} is or was a member, and a new cluster with that name inherits {inherits}; choose another name, or add --replace"
    )]
    NameKnown {
        /// The name.
        name: String,
        /// The things that go by it.
        inherits: String,
    },
    /// It is to be a founder.
    #[error(
        "{0} has no entry point, and a founder needs one; set entryPoint.type in the chart, or listen_entry and advertise.endpoints in the server's configuration"
    )]
    NoEntryPoint(String),
    /// [`MAX_FOUNDERS`].
    #[error(
        "a mesh has at most {MAX_FOUNDERS} founders; first demote one with `clustermesh mesh set NAME --founder=false`"
    )]
    TooManyFounders,
    /// [`MAX_MEMBERS`].
    #[error("a mesh has at most {MAX_MEMBERS} members; remove one first")]
    TooManyMembers,
    /// [`MAX_INVITATIONS`].
    #[error(
        "a founder holds at most {MAX_INVITATIONS} invitations; revoke some, or let them expire"
    )]
    TooManyInvitations,
    /// [`MAX_ROSTER_BYTES`].
    #[error("the roster would exceed {MAX_ROSTER_BYTES} bytes; remove members that are gone")]
    Full,
    /// It does not say which, because a stranger may ask.
    #[error(
        "the invitation is unknown, revoked, expired or used; get a new one with `clustermesh mesh invite`"
    )]
    Refused,
    /// That member's name.
    #[error(
        "this cluster has the same CA as the member {0}; give it a CA of its own, and join again"
    )]
    SharedCa(String),
    /// A token of another cluster.
    #[error(
        "the invitation is for {invited}, and this cluster is {own}; run `clustermesh mesh invite {own}` in a founder"
    )]
    OtherName {
        /// The name in the token.
        invited: String,
        /// This cluster's.
        own: String,
    },
    /// By this cluster's clock.
    #[error(
        "the invitation expired at {0}; get a new one with `clustermesh mesh invite`, or set this server's clock"
    )]
    Expired(String),
    /// Their names.
    #[error(
        "joining would also connect this cluster with {0}; have it invited into a group of its own, or add --allow-further-peers (roster.allow_further_peers)"
    )]
    FurtherPeers(String),
    /// One of the peers that it would get.
    #[error(
        "an entry point carries only encrypted traffic, and no node of this cluster encrypts to {0}; set encryption.interCluster=true in the chart, or encryption.mode = \"inter-cluster\" in the agents' configuration"
    )]
    NotEncrypted(String),
    /// The two clusters number their identities differently.
    #[error(
        "the mesh has max_connected_clusters = {mesh}, and this cluster has {own}; install it anew with the mesh's value"
    )]
    OtherNumbering {
        /// The founder's.
        mesh: u32,
        /// The newcomer's.
        own: u32,
    },
    /// Nobody could take over.
    #[error(
        "this cluster is the only founder, and the members meet here; first run `clustermesh mesh set NAME --founder=true`, or add --force"
    )]
    OnlyFounder,
    /// A member reports a CA that is no successor of its last.
    #[error(
        "the former CA of {0} has not signed its new one; run `clustermesh mesh invite {0} --replace` in a founder, and join again"
    )]
    ForeignCa(String),
}

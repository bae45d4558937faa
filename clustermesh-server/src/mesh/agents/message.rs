//! Messages of the agents' stream and their encoding for gRPC. Events are copied as apply has encoded them, the same for
//! every agent.

use bytes::BufMut;
use clustermesh_api::etcd::mvcc::event::EventType;
use clustermesh_api::etcd::mvcc::{Event, KeyValue};
use clustermesh_core::Version;
use clustermesh_rpc::v1::agent_watch_response::Message;
use clustermesh_rpc::v1::{
    AgentWatchRequest, AgentWatchResponse, RemoteIdentities, Watermark, Watermarks,
};
use prost::Message as _;
use prost::encoding::{
    WireType, encode_key, encode_varint, encoded_len_varint, int64, key_len, message,
};
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, EncodeBuf, Encoder};
use tonic_prost::ProstDecoder;

/// `events` in `clustermesh.v1.AgentWatchResponse`.
const MESSAGE_TAG: u32 = 3;
/// `watermarks` there.
const WATERMARKS_TAG: u32 = 6;
/// Fields of `clustermesh.v1.Events`.
const REVISION_TAG: u32 = 1;
const EVENTS_TAG: u32 = 2;
const IDENTITIES_TAG: u32 = 3;

/// Changes for one agent: `clustermesh.v1.Events`.
#[derive(Debug, Default)]
pub struct Changes {
    /// They are complete up to this revision.
    pub revision: i64,
    /// The new selection of other clusters' pods.
    pub remote_identities: Option<RemoteIdentities>,
    events: Vec<Change>,
}

#[derive(Debug)]
enum Change {
    /// As apply has encoded it.
    Stored(Version),
    /// Encoded for this agent.
    Own(Vec<u8>),
}

impl Change {
    fn encoded(&self) -> &[u8] {
        match self {
            Self::Stored(event) => event.encoded(),
            Self::Own(encoded) => encoded,
        }
    }
}

impl Changes {
    /// Adds the event that has made a version.
    pub fn push(&mut self, version: &Version) {
        self.events.push(Change::Stored(version.clone()));
    }

    /// Adds a record that only this agent gets in this form.
    pub(super) fn push_own(&mut self, kv: KeyValue) {
        let event = Event {
            r#type: EventType::Put.into(),
            kv: Some(kv),
            prev_kv: None,
        };
        self.events.push(Change::Own(event.encode_to_vec()));
    }

    /// Adds the end of its record.
    pub fn push_end(&mut self, version: &Version) {
        if version.is_tombstone() {
            return self.push(version);
        }
        let kv = version.to_key_value();
        let end = Event {
            r#type: EventType::Delete.into(),
            kv: Some(KeyValue {
                key: kv.key,
                mod_revision: kv.mod_revision,
                ..KeyValue::default()
            }),
            prev_kv: None,
        };
        self.events.push(Change::Own(end.encode_to_vec()));
    }

    /// Number of events.
    #[must_use]
    pub fn len(&self) -> usize {
        self.events.len()
    }

    /// Whether they have only a revision.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.events.is_empty() && self.remote_identities.is_none()
    }

    /// Bytes of the message without its own tag and length.
    fn bytes(&self) -> usize {
        let events = self.events.iter().map(|event| {
            let bytes = event.encoded().len();
            key_len(EVENTS_TAG) + encoded_len_varint(bytes as u64) + bytes
        });
        int64::encoded_len(REVISION_TAG, &self.revision)
            + events.sum::<usize>()
            + message::encoded_len_repeated(IDENTITIES_TAG, self.remote_identities.as_slice())
    }

    /// Writes an `AgentWatchResponse` with these changes.
    fn encode(&self, bytes: usize, buffer: &mut impl BufMut) {
        encode_key(MESSAGE_TAG, WireType::LengthDelimited, buffer);
        encode_varint(bytes as u64, buffer);
        int64::encode(REVISION_TAG, &self.revision, buffer);
        for event in &self.events {
            let event = event.encoded();
            encode_key(EVENTS_TAG, WireType::LengthDelimited, buffer);
            encode_varint(event.len() as u64, buffer);
            buffer.put_slice(event);
        }
        message::encode_repeated(IDENTITIES_TAG, self.remote_identities.as_slice(), buffer);
    }

    /// The message as an agent reads it.
    #[cfg(test)]
    pub(super) fn decoded(&self) -> clustermesh_rpc::v1::Events {
        let mut encoded = Vec::new();
        self.encode(self.bytes(), &mut encoded);
        match AgentWatchResponse::decode(&encoded[..]).unwrap().message {
            Some(Message::Events(events)) => events,
            other => panic!("{other:?}"),
        }
    }
}

/// An encoded `clustermesh.v1.Watermarks`. Each watermark is encoded once, and copied for every agent.
#[derive(Debug, Default)]
pub struct Marks(Vec<u8>);

impl Marks {
    pub(super) fn of(watermark: Watermark) -> Self {
        let watermarks = vec![watermark];
        Self(Watermarks { watermarks }.encode_to_vec())
    }

    /// In protobuf, concatenating messages merges their lists.
    pub(super) fn joined<'a>(all: impl Iterator<Item = &'a Self> + Clone) -> Self {
        let mut encoded = Vec::with_capacity(all.clone().map(|of| of.0.len()).sum());
        all.for_each(|of| encoded.extend_from_slice(&of.0));
        Self(encoded)
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// One message of a stream.
#[derive(Debug)]
pub enum AgentMessage {
    /// Events.
    Changes(Changes),
    /// Watermarks.
    Marks(Marks),
    /// Everything else.
    Other(Message),
}

impl From<Changes> for AgentMessage {
    fn from(changes: Changes) -> Self {
        Self::Changes(changes)
    }
}

impl From<Message> for AgentMessage {
    fn from(message: Message) -> Self {
        Self::Other(message)
    }
}

/// `clustermesh.v1.AgentStream` on the server's side.
#[derive(Debug, Clone, Copy, Default)]
pub struct AgentCodec;

/// Writes a stream's messages.
#[derive(Debug)]
pub struct AgentEncoder;

impl Codec for AgentCodec {
    type Encode = AgentMessage;
    type Decode = AgentWatchRequest;
    type Encoder = AgentEncoder;
    type Decoder = ProstDecoder<AgentWatchRequest>;

    fn encoder(&mut self) -> Self::Encoder {
        AgentEncoder
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::new(BufferSettings::default())
    }
}

impl Encoder for AgentEncoder {
    type Item = AgentMessage;
    type Error = Status;

    fn encode(&mut self, message: AgentMessage, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        match message {
            AgentMessage::Changes(changes) => {
                let bytes = changes.bytes();
                buffer.reserve(key_len(MESSAGE_TAG) + encoded_len_varint(bytes as u64) + bytes);
                changes.encode(bytes, buffer);
                Ok(())
            }
            AgentMessage::Marks(Marks(encoded)) => {
                prost::encoding::bytes::encode(WATERMARKS_TAG, &encoded, buffer);
                Ok(())
            }
            AgentMessage::Other(message) => {
                let response = AgentWatchResponse {
                    message: Some(message),
                };
                let encoded = response.encode(buffer);
                encoded.map_err(|error| Status::internal(error.to_string()))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_rpc::v1::Events;

    use super::*;
    use crate::mesh::agents::fixture;

    #[test]
    fn several_watermarks_are_one_message() {
        let watermarks = Vec::from(["c2", "c3"].map(|cluster| Watermark {
            cluster: cluster.to_owned(),
            store_id: 5,
            revision: 9,
        }));
        let each = Vec::from_iter(watermarks.iter().cloned().map(Marks::of));
        let (Marks(marks), mut encoded) = (Marks::joined(each.iter()), Vec::new());
        prost::encoding::bytes::encode(WATERMARKS_TAG, &marks, &mut encoded);
        assert_eq!(
            AgentWatchResponse::decode(&encoded[..]).unwrap().message,
            Some(Message::Watermarks(Watermarks { watermarks }))
        );
    }

    #[test]
    fn changes_are_encoded_as_the_message_is() {
        let mut store = fixture::Changes::new();
        let put = store.put("cilium/a", &"x".repeat(300));
        let moved = store.put("clustermesh.io/workloads/v1/shop/cart-0", "{}");
        let deleted = store.delete("cilium/a");
        let mut changes = Changes {
            revision: deleted.kv().mod_revision(),
            remote_identities: Some(RemoteIdentities {
                identities: vec![7],
            }),
            ..Changes::default()
        };
        changes.push(put.kv());
        changes.push_end(moved.kv());
        changes.push_end(deleted.kv());
        assert_eq!(changes.len(), 3);
        let key = moved.kv().to_key_value().key;
        let gone = Event {
            r#type: EventType::Delete.into(),
            kv: Some(KeyValue {
                key,
                mod_revision: moved.kv().mod_revision(),
                ..KeyValue::default()
            }),
            prev_kv: None,
        };
        let events = Events {
            revision: changes.revision,
            remote_identities: changes.remote_identities.clone(),
            events: vec![put.to_event(false), gone, deleted.to_event(false)],
        };
        let expected = AgentWatchResponse {
            message: Some(Message::Events(events)),
        };
        let mut encoded = Vec::new();
        changes.encode(changes.bytes(), &mut encoded);
        assert_eq!(encoded, expected.encode_to_vec());
    }
}

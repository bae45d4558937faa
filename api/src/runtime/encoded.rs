//! An event as the bytes of its protobuf message.

use bytes::{Buf, BufMut};
use prost::encoding::{self, DecodeContext, WireType};
use prost::{DecodeError, Message};

use crate::tetragon::{EventType, GetEventsResponse};

/// A [`GetEventsResponse`] that is encoded once, however many clients get it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct EncodedEvent(pub Vec<u8>);

impl EncodedEvent {
    /// Returns the event; an empty one if the bytes are malformed.
    #[must_use]
    pub fn decoded(&self) -> GetEventsResponse {
        GetEventsResponse::decode(self.0.as_slice()).unwrap_or_default()
    }

    /// Returns whether it announces lost events. Nodes write the event first, and its field has the number of its type.
    #[must_use]
    pub fn is_loss(&self) -> bool {
        let first = encoding::decode_key(&mut self.0.as_slice());
        first.is_ok_and(|(field, _)| field == EventType::RateLimitInfo as u32)
    }
}

impl From<&GetEventsResponse> for EncodedEvent {
    fn from(event: &GetEventsResponse) -> Self {
        Self(event.encode_to_vec())
    }
}

impl Message for EncodedEvent {
    fn encode_raw(&self, to: &mut impl BufMut) {
        to.put_slice(&self.0);
    }

    fn merge_field(
        &mut self,
        field: u32,
        wire_type: WireType,
        from: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        // All known fields are messages or strings.
        if wire_type != WireType::LengthDelimited {
            return encoding::skip_field(wire_type, field, from, context);
        }
        let mut value = bytes::Bytes::new();
        encoding::bytes::merge(wire_type, &mut value, from, context)?;
        encoding::bytes::encode(field, &value, &mut self.0);
        Ok(())
    }

    fn encoded_len(&self) -> usize {
        self.0.len()
    }

    fn clear(&mut self) {
        self.0.clear();
    }
}

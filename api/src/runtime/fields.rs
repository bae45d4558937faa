//! Events by reflection: Tetragon's JSON, and its field filters.

use std::sync::LazyLock;

use prost_reflect::{
    DescriptorPool, DynamicMessage, MessageDescriptor, ReflectMessage as _, SerializeOptions, Value,
};

use crate::tetragon::{DESCRIPTOR_SET, FieldFilter, FieldFilterAction, Filter, GetEventsResponse};

#[expect(
    clippy::expect_used,
    reason = "the build script has written the descriptor"
)]
static RESPONSE: LazyLock<MessageDescriptor> = LazyLock::new(|| {
    let pool = DescriptorPool::decode(DESCRIPTOR_SET).ok();
    let found = pool.and_then(|pool| pool.get_message_by_name("tetragon.GetEventsResponse"));
    found.expect("the descriptor of events")
});

impl GetEventsResponse {
    /// Returns Tetragon's JSON, on one line.
    ///
    /// # Errors
    /// A time is out of range.
    pub fn to_json(&self) -> serde_json::Result<String> {
        use serde::ser::Error;
        let mut writer = serde_json::Serializer::new(Vec::new());
        let options = SerializeOptions::new().use_proto_field_name(true);
        let message = self.reflected().map_err(serde_json::Error::custom)?;
        message.serialize_with_options(&mut writer, &options)?;
        String::from_utf8(writer.into_inner()).map_err(Error::custom)
    }

    fn reflected(&self) -> Result<DynamicMessage, prost::DecodeError> {
        let mut message = DynamicMessage::new(RESPONSE.clone());
        message.transcode_from(self)?;
        Ok(message)
    }
}

impl Filter {
    /// Reads JSON objects, one on each line, as Tetragon's `export-allowlist` has them.
    ///
    /// # Errors
    /// One is malformed, or has an unknown field.
    pub fn from_lines(text: &str) -> serde_json::Result<Vec<Self>> {
        use serde::de::Error as _;
        let kind = RESPONSE
            .parent_pool()
            .get_message_by_name("tetragon.Filter");
        let kind = kind.ok_or_else(|| serde_json::Error::custom("filters have no descriptor"))?;
        let mut filters = Vec::new();
        for object in serde_json::Deserializer::from_str(text).into_iter::<serde_json::Value>() {
            let message = DynamicMessage::deserialize(kind.clone(), object?)?;
            filters.push(message.transcode_to().map_err(serde_json::Error::custom)?);
        }
        Ok(filters)
    }
}

/// A field filter includes a path that no event has.
#[derive(Debug, thiserror::Error)]
#[error("no event has the field {0:?}; a path begins within the event, as `process.binary` does")]
pub struct UnknownField(String);

/// Includes or excludes fields, as `tetra getevents -f` and `-F` ask.
#[derive(Debug)]
pub struct FieldFilters(Vec<FieldFilter>);

fn paths(filter: &FieldFilter) -> Vec<&str> {
    let paths = filter.fields.iter().flat_map(|mask| &mask.paths);
    paths.map(String::as_str).collect()
}

impl FieldFilters {
    /// Checks the filters. Only the first name of an included path must exist, because Tetragon has more fields below it.
    ///
    /// # Errors
    /// See [`UnknownField`].
    pub fn new(filters: Vec<FieldFilter>) -> Result<Self, UnknownField> {
        let exists = |path: &str| {
            let first = path.split('.').next().unwrap_or(path);
            let mut events = RESPONSE
                .fields()
                .filter_map(|field| field.kind().as_message().cloned());
            events.any(|event| {
                event
                    .fields()
                    .any(|of| of.name() == first || of.json_name() == first)
            })
        };
        let including = filters
            .iter()
            .filter(|of| of.action() == FieldFilterAction::Include);
        let unknown = including
            .flat_map(paths)
            .find(|path| !exists(path))
            .map(str::to_owned);
        unknown.map_or(Ok(Self(filters)), |path| Err(UnknownField(path)))
    }

    /// Applies one filter after the other. Announcements of losses stay whole.
    #[must_use]
    pub fn apply(&self, response: &GetEventsResponse) -> GetEventsResponse {
        self.pruned(response).unwrap_or_else(|| response.clone())
    }

    fn pruned(&self, response: &GetEventsResponse) -> Option<GetEventsResponse> {
        self.0.first()?;
        let kind = i32::from(response.parts()?.kind);
        let mut whole = response.reflected().ok()?;
        // A type has the number of its field.
        let event = whole
            .get_field_by_number_mut(kind.cast_unsigned())?
            .as_message_mut()?;
        for filter in &self.0 {
            let is_inverted = filter.invert_event_set == Some(true);
            let applies =
                filter.event_set.is_empty() || filter.event_set.contains(&kind) != is_inverted;
            let paths = paths(filter);
            if applies && !paths.is_empty() {
                prune(event, &paths, filter.action() == FieldFilterAction::Include);
            }
        }
        whole.transcode_to().ok()
    }
}

fn prune(message: &mut DynamicMessage, paths: &[&str], includes: bool) {
    for field in message.descriptor().fields() {
        let split = paths
            .iter()
            .map(|path| path.split_once('.').unwrap_or((path, "")));
        let own = split.filter(|(name, _)| *name == field.name() || *name == field.json_name());
        let below = Vec::from_iter(own.map(|(_, rest)| rest));
        let is_named = below.contains(&"");
        if is_named || below.is_empty() {
            if is_named != includes {
                message.clear_field(&field);
            }
        } else if message.has_field(&field) {
            let values = match message.get_field_mut(&field) {
                Value::List(values) => values.as_mut_slice(),
                value => std::slice::from_mut(value),
            };
            for inner in values.iter_mut().filter_map(Value::as_message_mut) {
                prune(inner, &below, includes);
            }
        }
    }
}

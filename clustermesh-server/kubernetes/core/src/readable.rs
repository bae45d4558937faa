//! Objects that break the schema of their kind. The API server accepts some from anybody who may change a status, and one
//! of them must not hide all others. The same holds for deep nesting, which a CRD that keeps unknown fields cannot limit.

use std::borrow::Cow;
use std::fmt;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube_core::Resource;
use serde::de::{
    DeserializeOwned, DeserializeSeed, Error as _, IgnoredAny, MapAccess, SeqAccess, Visitor,
};
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value, json};

/// serde_json gives up at 128 levels, and a listing needs two.
const DEPTH_MAX: usize = 100;

/// An object that is read in spite of conditions without a time, and of deep nesting.
#[derive(Clone, Debug)]
pub struct Readable<K>(pub K);

impl<K: Resource> Resource for Readable<K> {
    type DynamicType = K::DynamicType;
    type Scope = K::Scope;

    fn kind(of: &K::DynamicType) -> Cow<'_, str> {
        K::kind(of)
    }

    fn group(of: &K::DynamicType) -> Cow<'_, str> {
        K::group(of)
    }

    fn version(of: &K::DynamicType) -> Cow<'_, str> {
        K::version(of)
    }

    fn plural(of: &K::DynamicType) -> Cow<'_, str> {
        K::plural(of)
    }

    fn metadata_api() -> bool {
        K::metadata_api()
    }

    fn meta(&self) -> &ObjectMeta {
        self.0.meta()
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        self.0.meta_mut()
    }
}

impl<'de, K: DeserializeOwned> Deserialize<'de> for Readable<K> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let mut object = Levels(DEPTH_MAX).deserialize(from)?;
        let read = K::deserialize(&object).or_else(|_| {
            set_missing_times(&mut object);
            K::deserialize(&object)
        });
        read.map(Self).map_err(D::Error::custom)
    }
}

/// Reads JSON down to so many levels. No field that has a meaning lies deeper, so a translation refuses the rest as before.
#[derive(Clone, Copy)]
struct Levels(usize);

impl<'de> DeserializeSeed<'de> for Levels {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<Value, D::Error> {
        match self.0.checked_sub(1) {
            Some(below) => from.deserialize_any(Self(below)),
            // serde_json skips a value without recursion.
            None => IgnoredAny::deserialize(from).map(|_| json!("(nested too deeply)")),
        }
    }
}

macro_rules! scalars {
    ($($method:ident $type:ty),*) => {$(
        fn $method<E>(self, value: $type) -> Result<Value, E> {
            Ok(value.into())
        }
    )*};
}

impl<'de> Visitor<'de> for Levels {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    scalars!(visit_bool bool, visit_i64 i64, visit_u64 u64, visit_f64 f64, visit_str &str);

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut from: A) -> Result<Value, A::Error> {
        std::iter::from_fn(|| from.next_element_seed(self).transpose()).collect()
    }

    fn visit_map<A: MapAccess<'de>>(self, mut from: A) -> Result<Value, A::Error> {
        let mut fields = Map::new();
        while let Some(name) = from.next_key()? {
            fields.insert(name, from.next_value_seed(self)?);
        }
        Ok(fields.into())
    }
}

/// Go writes a time that was never set as `null`.
fn set_missing_times(object: &mut Value) {
    let conditions = object.pointer_mut("/status/conditions");
    let conditions = conditions.and_then(Value::as_array_mut);
    for condition in conditions.into_iter().flatten() {
        if let Some(time) = condition.get_mut("lastTransitionTime")
            && time.is_null()
        {
            *time = json!("1970-01-01T00:00:00Z");
        }
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Service;

    use super::*;

    #[test]
    fn a_service_whose_condition_has_no_time_is_read() {
        let service = |time: Value| {
            json!({"metadata": {"name": "cart"}, "status": {"loadBalancer": {"ingress": [{"ip": "203.0.113.1"}]},
                "conditions": [{"type": "Ready", "status": "True", "reason": "Set", "message": "", "lastTransitionTime": time}]}})
        };
        let odd = service(Value::Null);
        assert!(serde_json::from_value::<Service>(odd.clone()).is_err());
        for object in [odd, service(json!("2026-01-01T00:00:00Z"))] {
            let Readable(read) = serde_json::from_value::<Readable<Service>>(object).unwrap();
            assert!(read.status.unwrap().load_balancer.is_some());
        }
        assert!(serde_json::from_value::<Readable<Service>>(json!({"metadata": 7})).is_err());
    }

    #[test]
    fn a_deeply_nested_policy_hides_no_other() {
        use kube_core::{DynamicObject, ObjectList, WatchEvent};

        let plain = json!({"a": [1, -1, 0.5, true, null, "\n"], "b": {}});
        let deep = format!("{}{}", "[".repeat(5_000), "]".repeat(5_000));
        let [plain_object, deep] = [plain.to_string(), deep]
            .map(|spec| format!(r#"{{"metadata": {{}}, "spec": {spec}}}"#));
        assert!(serde_json::from_str::<DynamicObject>(&deep).is_err());
        let list = format!(r#"{{"metadata": {{}}, "items": [{deep}, {plain_object}]}}"#);
        let list: ObjectList<Readable<DynamicObject>> = serde_json::from_str(&list).unwrap();
        assert_eq!(list.items[1].0.data["spec"], plain);
        let event = format!(r#"{{"type": "ADDED", "object": {deep}}}"#);
        serde_json::from_str::<WatchEvent<Readable<DynamicObject>>>(&event).unwrap();
    }
}

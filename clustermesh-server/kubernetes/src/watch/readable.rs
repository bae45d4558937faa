//! Objects that break the schema of their kind. The API server accepts some from anybody who may change a status, and one
//! of them must not hide all others.

use std::borrow::Cow;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Resource;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};

/// An object that is read in spite of conditions without a time.
#[derive(Clone, Debug)]
pub(super) struct Readable<K>(pub(super) K);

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
        let mut object = Value::deserialize(from)?;
        let read = K::deserialize(&object).or_else(|_| {
            set_missing_times(&mut object);
            K::deserialize(&object)
        });
        read.map(Self).map_err(D::Error::custom)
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
}

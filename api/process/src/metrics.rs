//! Declares metrics. `integration/reference.py` reads the declarations for the manual.

/// Declares a struct of metrics, whose clones share them.
///
/// A metric's name is the prefix and the field's name, unless `as` gives the whole name. Its help text is the field's comment.
/// The struct is also a `Collector`, for values that are read only during a scrape.
#[macro_export]
macro_rules! metrics {
    (
        $(#[$meta:meta])*
        $visibility:vis struct $name:ident in $prefix:literal {
            $($(#[doc = $help:literal])+ $field:ident $(as $whole:literal)?: $kind:ty $(= $value:expr)?,)+
        }
    ) => {
        $(#[$meta])*
        #[derive(Clone, Debug)]
        $visibility struct $name {
            $($(#[doc = $help])+ pub $field: $kind,)+
        }

        impl Default for $name {
            fn default() -> Self {
                Self { $($field: $crate::metrics!(@new $($value)?)),+ }
            }
        }

        impl $name {
            /// Creates the metrics in `registry`.
            pub fn register(registry: &mut prometheus_client::registry::Registry) -> Self {
                let metrics = Self::default();
                $(
                    let name = $crate::metrics!(@name $prefix $field $($whole)?);
                    registry.register(name, concat!($($help),+).trim(), metrics.$field.clone());
                )+
                metrics
            }
        }

        impl prometheus_client::collector::Collector for $name {
            fn encode(&self, mut encoder: prometheus_client::encoding::DescriptorEncoder<'_>) -> std::fmt::Result {
                $(
                    let name = $crate::metrics!(@name $prefix $field $($whole)?);
                    let metric: &dyn prometheus_client::encoding::EncodeMetric = &self.$field;
                    metric.encode(encoder.encode_descriptor(name, concat!($($help),+).trim(), None, metric.metric_type())?)?;
                )+
                Ok(())
            }
        }
    };
    (@new) => { Default::default() };
    (@new $value:expr) => { $value };
    (@name $prefix:literal $field:ident) => { concat!($prefix, "_", stringify!($field)) };
    (@name $prefix:literal $field:ident $whole:literal) => { $whole };
}

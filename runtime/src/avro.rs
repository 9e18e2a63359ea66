//! The expansion of `format = avro`, which depends on this crate's features.

#[cfg(feature = "avro")]
#[doc(hidden)]
#[macro_export]
macro_rules! __avro_format {
    () => {
        $crate::__private::Format::avro($crate::SchemaRegistry::global)
    };
    ($registry:path) => {
        $crate::__private::Format::avro(|| $crate::SchemaRegistry::checked(&$registry))
    };
}

#[cfg(not(feature = "avro"))]
#[doc(hidden)]
#[macro_export]
macro_rules! __avro_format {
    ($($registry:path)?) => {
        ::core::compile_error!(
            "`format = avro` requires the `avro` feature of handstamp; enable it in Cargo.toml"
        )
    };
}

//! Keeps message bodies, user names and secrets out of the logs of applications.

/// Implements `Debug` and `Display` so that they print only the type's name, and optionally the one
/// field that is given in braces. Python, Kotlin and Swift print all fields of a type unless the
/// type exports both traits.
macro_rules! redacted {
    ($($name:ident $({ $shown:ident })?),*) => {$(
        impl std::fmt::Debug for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(concat!(stringify!($name), "("))?;
                $(write!(f, "{:?}, ", self.$shown)?;)?
                f.write_str("...)")
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                std::fmt::Debug::fmt(self, f)
            }
        }
    )*};
}

pub(crate) use redacted;

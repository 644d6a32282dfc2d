//! A `Debug` implementation for types whose content must not appear in logs.

/// Implements `Debug` for a type that holds secrets or names: it shows only the listed fields.
#[macro_export]
macro_rules! debug_only {
    ($type:ident { $($field:ident),* }) => {
        impl ::core::fmt::Debug for $type {
            fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
                f.debug_struct(stringify!($type))
                    $(.field(stringify!($field), &self.$field))*
                    .finish_non_exhaustive()
            }
        }
    };
}

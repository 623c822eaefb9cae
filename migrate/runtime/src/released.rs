//! Keeps the variants that released versions had in the public event types of home and holder.

/// Defines an enum with today's variants, followed by deprecated ones, and a method `current` that converts the latter.
///
/// Each row of `released` is a variant whose fields are named, and the variant of today that it stands for.
#[doc(hidden)]
#[macro_export]
macro_rules! enum_with_released_variants {
    (
        $(#[$attribute:meta])* pub enum $name:ident { $($variants:tt)* }
        released { $($old:ident $(($($item:ident: $item_type:ty),+))? $({ $($field:ident: $field_type:ty),+ })? => $new:expr,)+ }
    ) => {
        $(#[$attribute])*
        #[allow(clippy::manual_non_exhaustive)]
        pub enum $name {
            $($variants)*
            $(#[doc(hidden)] #[deprecated = "use the event of the component"] $old $(($($item_type),+))? $({ $($field: $field_type),+ })?,)+
        }

        impl $name {
            #[allow(deprecated)]
            pub(crate) fn current(self) -> Self {
                match self {
                    $(Self::$old $(($($item),+))? $({ $($field),+ })? => $new,)+
                    current => current,
                }
            }
        }
    };
}

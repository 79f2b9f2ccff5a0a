//! Builder methods for structs with public fields.

/// Defines methods that each set one field. Each is declared as `method(field: Type);`, and an optional keyword before the type selects a
/// conversion:
/// - `into` accepts anything that converts to the type.
/// - `some` does the same, and wraps the value in `Some`.
/// - `given` wraps the value in `Some` without converting it.
/// - `each` converts and collects the items of an iterator.
macro_rules! setters {
    () => {};
    ($name:ident($field:ident: some $type:ty); $($rest:tt)*) => {
        $crate::util::setters::setters!(@define $name, $field, impl Into<$type>, Some($field.into()));
        $crate::util::setters::setters!($($rest)*);
    };
    ($name:ident($field:ident: given $type:ty); $($rest:tt)*) => {
        $crate::util::setters::setters!(@define $name, $field, $type, Some($field));
        $crate::util::setters::setters!($($rest)*);
    };
    ($name:ident($field:ident: into $type:ty); $($rest:tt)*) => {
        $crate::util::setters::setters!(@define $name, $field, impl Into<$type>, $field.into());
        $crate::util::setters::setters!($($rest)*);
    };
    ($name:ident($field:ident: each $type:ty); $($rest:tt)*) => {
        $crate::util::setters::setters!(@define $name, $field, impl IntoIterator<Item = impl Into<$type>>, $field.into_iter().map(Into::into).collect());
        $crate::util::setters::setters!($($rest)*);
    };
    ($name:ident($field:ident: $type:ty); $($rest:tt)*) => {
        $crate::util::setters::setters!(@define $name, $field, $type, $field);
        $crate::util::setters::setters!($($rest)*);
    };
    (@define $name:ident, $field:ident, $type:ty, $value:expr) => {
        #[doc = concat!("Sets the field `", stringify!($field), "`.")]
        #[must_use]
        pub fn $name(mut self, $field: $type) -> Self {
            self.$field = $value;
            self
        }
    };
}
pub(crate) use setters;

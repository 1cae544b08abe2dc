//! Implements the methods that a wrapper of [`Fs`](super::Fs) or [`File`](super::File) leaves
//! unchanged.

/// Expands each signature to a method that calls the same method of the named field.
macro_rules! forward {
    ($field:ident: $(fn $method:ident(&self $(, $name:ident: $type:ty)*) $(-> $output:ty)?;)*) => {$(
        fn $method(&self $(, $name: $type)*) $(-> $output)? {
            self.$field.$method($($name),*)
        }
    )*};
}

pub(crate) use forward;

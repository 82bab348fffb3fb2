//! Declares a type and its codec from one description, so that encode and decode cannot drift apart.

/// Declares an XDR struct. Fields are listed in wire order.
macro_rules! xdr_struct {
    ($(#[$meta:meta])* pub struct $name:ident { $($(#[$field_meta:meta])* $field:ident: $type:ty),* $(,)? }) => {
        $(#[$meta])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub struct $name { $($(#[$field_meta])* pub $field: $type),* }

        impl $crate::xdr::Xdr for $name {
            fn encode(&self, writer: &mut $crate::xdr::Writer) {
                $(self.$field.encode(writer);)*
            }
            fn decode(reader: &mut $crate::xdr::Reader) -> Result<Self, $crate::xdr::XdrError> {
                Ok(Self { $($field: $crate::xdr::Xdr::decode(reader)?),* })
            }
        }
    };
}

/// Declares an XDR enum. Decoding any other value is an error.
macro_rules! xdr_enum {
    ($(#[$meta:meta])* pub enum $name:ident { $($(#[$variant_meta:meta])* $variant:ident = $value:expr),* $(,)? }) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum $name { $($(#[$variant_meta])* $variant = $value),* }

        impl $crate::xdr::Xdr for $name {
            fn encode(&self, writer: &mut $crate::xdr::Writer) {
                writer.u32(*self as u32);
            }
            fn decode(reader: &mut $crate::xdr::Reader) -> Result<Self, $crate::xdr::XdrError> {
                match reader.u32()? {
                    $(value if value == $value as u32 => Ok(Self::$variant),)*
                    value => Err($crate::xdr::XdrError::BadValue { name: stringify!($name), value }),
                }
            }
        }
    };
}

/// Declares an XDR discriminated union. Each arm has a discriminant and at most one item.
macro_rules! xdr_union {
    ($(#[$meta:meta])* pub enum $name:ident {
        $($(#[$arm_meta:meta])* $value:literal => $variant:ident $(($type:ty))?),* $(,)?
    }) => {
        $(#[$meta])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum $name { $($(#[$arm_meta])* $variant $(($type))?),* }

        impl $crate::xdr::Xdr for $name {
            fn encode(&self, writer: &mut $crate::xdr::Writer) {
                match self { $(
                    $crate::xdr::xdr_union!(@pattern $variant item $($type)?) => {
                        writer.u32($value);
                        $crate::xdr::xdr_union!(@encode item writer $($type)?);
                    }
                )* }
            }
            fn decode(reader: &mut $crate::xdr::Reader) -> Result<Self, $crate::xdr::XdrError> {
                match reader.u32()? {
                    $($value => Ok($crate::xdr::xdr_union!(@decode $variant reader $($type)?)),)*
                    value => Err($crate::xdr::XdrError::BadValue { name: stringify!($name), value }),
                }
            }
        }
    };
    (@pattern $variant:ident $item:ident) => { Self::$variant };
    (@pattern $variant:ident $item:ident $type:ty) => { Self::$variant($item) };
    (@encode $item:ident $writer:ident) => {};
    (@encode $item:ident $writer:ident $type:ty) => { $crate::xdr::Xdr::encode($item, $writer) };
    (@decode $variant:ident $reader:ident) => { Self::$variant };
    (@decode $variant:ident $reader:ident $type:ty) => { Self::$variant(<$type as $crate::xdr::Xdr>::decode($reader)?) };
}

/// Declares status codes as number, variant name, and RFC name without its prefix. Other numbers decode to `Unknown`.
macro_rules! xdr_status {
    ($(#[$meta:meta])* $name:ident { $($value:literal $variant:ident $rfc:literal),* $(,)? }) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum $name { $($variant,)* Unknown(u32) }

        impl $name {
            pub const NAMED: &[Self] = &[$(Self::$variant),*];

            /// The number on the wire.
            pub fn number(self) -> u32 {
                match self { $(Self::$variant => $value,)* Self::Unknown(value) => value }
            }

            /// Returns the RFC's name, without `NFS4ERR_` or `NFS3ERR_`.
            pub fn name(self) -> &'static str {
                match self { $(Self::$variant => $rfc,)* Self::Unknown(_) => "unknown" }
            }
        }

        impl From<u32> for $name {
            fn from(value: u32) -> Self {
                match value { $($value => Self::$variant,)* value => Self::Unknown(value) }
            }
        }

        impl $crate::xdr::Xdr for $name {
            fn encode(&self, writer: &mut $crate::xdr::Writer) {
                writer.u32(self.number());
            }
            fn decode(reader: &mut $crate::xdr::Reader) -> Result<Self, $crate::xdr::XdrError> {
                reader.u32().map(Self::from)
            }
        }
    };
}

pub(crate) use xdr_enum;
pub(crate) use xdr_status;
pub(crate) use xdr_struct;
pub(crate) use xdr_union;

//! The encoding of commands, rows and messages: the fields of a type, in the order in which it lists them.

use crate::codec::{DecodeError, Reader, Writer};

/// A value that can be written to the log or to a row.
pub trait Encode {
    /// Writes the value.
    fn put(&self, to: &mut Writer);
}

/// A value that can be read again. It may borrow the bytes.
pub trait Decode<'a>: Sized {
    /// Reads the value. Errors contain its name.
    fn get(from: &mut Reader<'a>, name: &'static str) -> Result<Self, DecodeError>;
}

/// Returns the encoded value.
pub fn encoded(value: &impl Encode) -> Vec<u8> {
    let mut to = Writer::new();
    value.put(&mut to);
    to.into_vec()
}

/// Returns a record or a message: the version of its format, and the encoded value.
pub fn encode_versioned(version: u8, value: &impl Encode) -> Vec<u8> {
    let mut to = Writer::new();
    to.u8(version);
    value.put(&mut to);
    to.into_vec()
}

/// Decodes the result of [`encode_versioned`]. `name`: what errors call it.
pub fn decode_versioned<'a, T: Decode<'a>>(version: u8, name: &'static str, bytes: &'a [u8]) -> Result<T, DecodeError> {
    let mut from = Reader::new(bytes);
    from.expect_version(name, version)?;
    let value = T::get(&mut from, name)?;
    from.expect_end(name)?;
    Ok(value)
}

macro_rules! impl_number_codecs {
    ($($type:ident),+) => {$(
        impl Encode for $type {
            fn put(&self, to: &mut Writer) {
                to.$type(*self);
            }
        }

        impl Decode<'_> for $type {
            fn get(from: &mut Reader<'_>, name: &'static str) -> Result<$type, DecodeError> {
                from.$type(name)
            }
        }
    )+};
}

impl_number_codecs!(bool, u16, u32, u64, usize);

impl Encode for &str {
    fn put(&self, to: &mut Writer) {
        to.str(self);
    }
}

impl<'a> Decode<'a> for &'a str {
    fn get(from: &mut Reader<'a>, name: &'static str) -> Result<&'a str, DecodeError> {
        from.str(name)
    }
}

impl Encode for &[u8] {
    fn put(&self, to: &mut Writer) {
        to.bytes(self);
    }
}

impl<'a> Decode<'a> for &'a [u8] {
    fn get(from: &mut Reader<'a>, name: &'static str) -> Result<&'a [u8], DecodeError> {
        from.bytes(name)
    }
}

impl Encode for String {
    fn put(&self, to: &mut Writer) {
        to.str(self);
    }
}

impl Decode<'_> for String {
    fn get(from: &mut Reader<'_>, name: &'static str) -> Result<String, DecodeError> {
        from.str(name).map(str::to_owned)
    }
}

impl Encode for Vec<u8> {
    fn put(&self, to: &mut Writer) {
        to.bytes(self);
    }
}

impl Decode<'_> for Vec<u8> {
    fn get(from: &mut Reader<'_>, name: &'static str) -> Result<Vec<u8>, DecodeError> {
        from.bytes(name).map(<[u8]>::to_vec)
    }
}

impl Encode for Box<[u8]> {
    fn put(&self, to: &mut Writer) {
        to.bytes(self);
    }
}

impl Decode<'_> for Box<[u8]> {
    fn get(from: &mut Reader<'_>, name: &'static str) -> Result<Box<[u8]>, DecodeError> {
        from.bytes(name).map(Box::from)
    }
}

/// Written without its length.
impl<const N: usize> Encode for [u8; N] {
    fn put(&self, to: &mut Writer) {
        to.raw(self);
    }
}

impl<const N: usize> Decode<'_> for [u8; N] {
    fn get(from: &mut Reader<'_>, name: &'static str) -> Result<[u8; N], DecodeError> {
        from.array(name)
    }
}

impl<T: Encode> Encode for Vec<T> {
    fn put(&self, to: &mut Writer) {
        to.usize(self.len());
        self.iter().for_each(|item| item.put(to));
    }
}

impl<'a, T: Decode<'a>> Decode<'a> for Vec<T> {
    fn get(from: &mut Reader<'a>, name: &'static str) -> Result<Vec<T>, DecodeError> {
        from.list(name, |from| T::get(from, name))
    }
}

impl<T: Encode> Encode for Option<T> {
    fn put(&self, to: &mut Writer) {
        to.bool(self.is_some());
        self.iter().for_each(|value| value.put(to));
    }
}

impl<'a, T: Decode<'a>> Decode<'a> for Option<T> {
    fn get(from: &mut Reader<'a>, name: &'static str) -> Result<Option<T>, DecodeError> {
        if from.bool(name)? { T::get(from, name).map(Some) } else { Ok(None) }
    }
}

macro_rules! impl_tuple_codecs {
    ($($name:ident)+) => {
        impl<$($name: Encode),+> Encode for ($($name,)+) {
            #[expect(non_snake_case, reason = "a value is named as its type")]
            fn put(&self, to: &mut Writer) {
                let ($($name,)+) = self;
                $($name.put(to);)+
            }
        }

        impl<'a, $($name: Decode<'a>),+> Decode<'a> for ($($name,)+) {
            fn get(from: &mut Reader<'a>, name: &'static str) -> Result<($($name,)+), DecodeError> {
                Ok(($($name::get(from, name)?,)+))
            }
        }
    };
}

impl_tuple_codecs!(A B);
impl_tuple_codecs!(A B C);

impl Writer {
    /// Writes a field that has a mark in [`fields!`].
    pub fn added_field<T: Encode + Default + PartialEq>(&mut self, mark: u8, value: &T) {
        if *value != T::default() {
            self.u8(mark);
            value.put(self);
        }
    }
}

impl<'a> Reader<'a> {
    /// Reads a field that has a mark in [`fields!`].
    pub fn added_field<T: Decode<'a> + Default>(&mut self, mark: u8, name: &'static str) -> Result<T, DecodeError> {
        if self.rest().first() != Some(&mark) {
            return Ok(T::default());
        }
        self.u8(name)?;
        T::get(self, name)
    }
}

/// Encodes a struct as its fields, one after the other: `fields!(Lock<'a> { key, flags })`. A field after a semicolon is not encoded, and
/// gets its default value. A type around a single value is encoded as that value: `fields!(StoredRow(..))`.
///
/// A field that was added to a released format has a mark: `fields!(Node<'a> { name, locality = 0x80, meta })`. Its default value takes no
/// bytes, so older binaries read it. Any other value follows the mark. The next field without a mark must begin with a byte that is no
/// mark: it is a `bool`, an `Option` or an enum.
#[macro_export]
macro_rules! fields {
    (@put $to:ident, $value:expr) => {
        $crate::Encode::put($value, $to)
    };
    (@put $to:ident, $value:expr, $mark:literal) => {
        $to.added_field($mark, $value)
    };
    (@get $from:ident, $field:ident) => {
        $crate::Decode::get($from, stringify!($field))
    };
    (@get $from:ident, $field:ident, $mark:literal) => {
        $from.added_field($mark, stringify!($field))
    };
    ($type:ident(..)) => {
        impl $crate::Encode for $type {
            fn put(&self, to: &mut $crate::Writer) {
                $crate::Encode::put(&self.0, to);
            }
        }

        impl $crate::Decode<'_> for $type {
            fn get(from: &mut $crate::Reader<'_>, name: &'static str) -> Result<$type, $crate::DecodeError> {
                $crate::Decode::get(from, name).map($type)
            }
        }
    };
    ($type:ty { $($field:ident $(= $mark:literal)?),* $(; $other:ident)? }) => {
        impl<'a> $crate::Encode for $type {
            fn put(&self, _to: &mut $crate::Writer) {
                $($crate::fields!(@put _to, &self.$field $(, $mark)?);)*
            }
        }

        impl<'a> $crate::Decode<'a> for $type {
            fn get(_from: &mut $crate::Reader<'a>, _: &'static str) -> Result<Self, $crate::DecodeError> {
                Ok(Self {
                    $($field: $crate::fields!(@get _from, $field $(, $mark)?)?,)*
                    $($other: Default::default(),)?
                })
            }
        }
    };
}
pub(crate) use fields;

/// Encodes an enum as the number of the variant and its fields: `variants!(Write<'a> { 1 => Set { key, value }, 2 => Delete(key) })`. A
/// number is never reused. The numbers of a contained enum can belong to one of the variants: `Write: 1..=5,` in front of the others.
#[macro_export]
macro_rules! variants {
    ($type:ty {
        $($outer:ident: $numbers:pat,)?
        $($number:literal => $variant:ident $(($($item:ident),+))? $({ $($field:ident),+ })?),+ $(,)?
    }) => {
        impl<'a> $crate::Encode for $type {
            fn put(&self, to: &mut $crate::Writer) {
                match self {
                    $(Self::$outer(inner) => $crate::Encode::put(inner, to),)?
                    $(Self::$variant $(($($item),+))? $({ $($field),+ })? => {
                        to.u8($number);
                        $($($crate::Encode::put($item, to);)+)?
                        $($($crate::Encode::put($field, to);)+)?
                    })+
                }
            }
        }

        impl<'a> $crate::Decode<'a> for $type {
            fn get(
                from: &mut $crate::Reader<'a>,
                name: &'static str,
            ) -> Result<Self, $crate::DecodeError> {
                let _start = from.clone();
                Ok(match from.u8(name)? {
                    $($numbers => {
                        *from = _start;
                        Self::$outer($crate::Decode::get(from, name)?)
                    })?
                    $($number => Self::$variant
                        $(($($crate::Decode::get(from, stringify!($item))?),+))?
                        $({ $($field: $crate::Decode::get(from, stringify!($field))?),+ })?,)+
                    found => {
                        let known = [$($number),+].into_iter().fold(0, u8::max);
                        return Err($crate::DecodeError::unknown(name, found, known));
                    }
                })
            }
        }
    };
}
pub(crate) use variants;

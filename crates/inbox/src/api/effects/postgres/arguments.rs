use std::any::Any;
use std::fmt::Debug;

use sqlx::error::BoxDynError;
use sqlx::postgres::{PgArguments, PgHasArrayType};
use sqlx::{Arguments as _, Encode, Postgres, Type};

/// The arguments of a statement in [`Effects`](crate::api::effects::Effects): a tuple of values that sqlx can send alone and as
/// elements of an array.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be the arguments of a recorded statement",
    label = "expected a tuple of owned values, one for each of `$1`, `$2`, …",
    note = "write `(id,)` for one value and `()` for none. Each needs a type that sqlx can send to PostgreSQL \
            alone and in an array (`Encode`, `Type`, `PgHasArrayType`), and `Debug`"
)]
pub trait EffectArguments: Debug + Send + Sync + 'static {
    /// The number of arguments.
    #[doc(hidden)]
    const COUNT: usize;

    /// Binds each argument as its own parameter.
    #[doc(hidden)]
    fn bind(&self, to: &mut PgArguments) -> Result<(), BoxDynError>;

    /// Binds one array per argument, with one element per row. Rows of other statements get padding.
    #[doc(hidden)]
    fn bind_columns(rows: &[Option<&Self>], to: &mut PgArguments) -> Result<(), BoxDynError>;
}

/// Type-erased `EffectArguments`.
pub(super) trait Recorded: Any + Debug + Send + Sync {
    fn as_any(&self) -> &dyn Any;

    fn count(&self) -> usize;

    fn bind(&self, to: &mut PgArguments) -> Result<(), BoxDynError>;

    /// Like [`EffectArguments::bind_columns`]. All rows must have the same type as `self`.
    fn bind_columns(&self, rows: &[Option<&dyn Recorded>], to: &mut PgArguments) -> Result<(), BoxDynError>;
}

impl<A: EffectArguments> Recorded for A {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn count(&self) -> usize {
        A::COUNT
    }

    fn bind(&self, to: &mut PgArguments) -> Result<(), BoxDynError> {
        EffectArguments::bind(self, to)
    }

    fn bind_columns(&self, rows: &[Option<&dyn Recorded>], to: &mut PgArguments) -> Result<(), BoxDynError> {
        let rows: Vec<Option<&A>> =
            rows.iter().map(|row| row.and_then(|row| row.as_any().downcast_ref())).collect();
        A::bind_columns(&rows, to)
    }
}

/// Collects one argument of every row. The padding is NULL for built-in types. A user-defined type may be a domain that
/// forbids NULL, so it is padded with one of its own values.
fn column<'a, A, T: Type<Postgres>>(rows: &[Option<&'a A>], field: fn(&A) -> &T) -> Vec<Option<&'a T>> {
    let padding = rows.iter().find_map(|row| *row).filter(|_| T::type_info().oid().is_none());
    rows.iter().map(|row| row.or(padding).map(field)).collect()
}

macro_rules! tuple {
    ($count:literal: $($name:ident $index:tt),*) => {
        impl<$($name),*> EffectArguments for ($($name,)*)
        where
            $($name: for<'q> Encode<'q, Postgres> + Type<Postgres> + PgHasArrayType + Debug + Send + Sync + 'static,)*
        {
            const COUNT: usize = $count;

            #[allow(unused_variables)]
            fn bind(&self, to: &mut PgArguments) -> Result<(), BoxDynError> {
                $(to.add(&self.$index)?;)*
                Ok(())
            }

            #[allow(unused_variables)]
            fn bind_columns(rows: &[Option<&Self>], to: &mut PgArguments) -> Result<(), BoxDynError> {
                $(to.add(column(rows, |row| &row.$index))?;)*
                Ok(())
            }
        }
    };
}

tuple!(0:);
tuple!(1: A 0);
tuple!(2: A 0, B 1);
tuple!(3: A 0, B 1, C 2);
tuple!(4: A 0, B 1, C 2, D 3);
tuple!(5: A 0, B 1, C 2, D 3, E 4);
tuple!(6: A 0, B 1, C 2, D 3, E 4, F 5);
tuple!(7: A 0, B 1, C 2, D 3, E 4, F 5, G 6);
tuple!(8: A 0, B 1, C 2, D 3, E 4, F 5, G 6, H 7);
tuple!(9: A 0, B 1, C 2, D 3, E 4, F 5, G 6, H 7, I 8);
tuple!(10: A 0, B 1, C 2, D 3, E 4, F 5, G 6, H 7, I 8, J 9);
tuple!(11: A 0, B 1, C 2, D 3, E 4, F 5, G 6, H 7, I 8, J 9, K 10);
tuple!(12: A 0, B 1, C 2, D 3, E 4, F 5, G 6, H 7, I 8, J 9, K 10, L 11);

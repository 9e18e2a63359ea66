//! Decodes the rows of shared statements.

use sqlx::Column as _;

use super::{Column, Dialect};

/// A row that a statement returned.
pub struct Row<DB: Dialect>(DB::Row);

impl<DB: Dialect> Row<DB> {
    pub fn new(row: DB::Row) -> Self {
        Self(row)
    }

    /// Decodes the column with this name.
    pub fn get<T: Column>(&self, name: &str) -> sqlx::Result<T> {
        self.at(self.position(name)?)
    }

    /// Decodes a column by position, starting at 0. Each database gives an expression a different name.
    pub fn at<T: Column>(&self, position: usize) -> sqlx::Result<T> {
        DB::column(&self.0, position)
    }

    /// Decodes a column that was written as a list.
    pub fn list(&self, name: &str) -> sqlx::Result<Vec<String>> {
        DB::list_column(&self.0, self.position(name)?)
    }

    fn position(&self, name: &str) -> sqlx::Result<usize> {
        let position = sqlx::Row::columns(&self.0).iter().position(|column| column.name() == name);
        position.ok_or_else(|| sqlx::Error::ColumnNotFound(name.to_owned()))
    }
}

/// A type that a row decodes to: a single value, a tuple of up to four, or a struct.
pub trait FromRow: Sized {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self>;
}

macro_rules! from_first_column {
    ($($type:ty),*) => {$(
        impl FromRow for $type {
            fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
                row.at(0)
            }
        }
    )*};
}

from_first_column!(bool, i16, i32, i64, Option<i64>, String, Vec<u8>);

impl<A: Column, B: Column> FromRow for (A, B) {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok((row.at(0)?, row.at(1)?))
    }
}

impl<A: Column, B: Column, C: Column> FromRow for (A, B, C) {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok((row.at(0)?, row.at(1)?, row.at(2)?))
    }
}

impl<A: Column, B: Column, C: Column, D: Column> FromRow for (A, B, C, D) {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok((row.at(0)?, row.at(1)?, row.at(2)?, row.at(3)?))
    }
}

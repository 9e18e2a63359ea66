//! One generated module per release.

mod ac3c584;
mod e0707f4;
mod r2620d379;
mod r66e19139;
mod r67942deb;

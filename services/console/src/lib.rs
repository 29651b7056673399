//! The web console, which an admin listener serves at `/`.
//!
//! The console is a client of the public and admin APIs. It has no identity of its own, and makes each call with the
//! token of its user. Its only state is the history behind the lag charts.
//!
//! - [`Console`] answers a request. `guard` has its checks against other web sites, and `session` the sign-in.
//! - `pages` has one module per page. Pages are rendered on the server with maud, which escapes all text.
//! - `layout` has the frame and the shared parts of the pages, and `format` the display of numbers and times.
//! - `assets/console.js` keeps a page current: it fetches the page again, and patches the elements with `data-live`.

mod backend;
mod console;
mod format;
mod guard;
mod lag_history;
mod layout;
mod options;
mod pages;
mod payload;
mod session;
#[cfg(test)]
mod tests;
mod urls;

pub use backend::Backend;
pub use console::Console;
pub use options::Options;

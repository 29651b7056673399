//! Fakes of Trunkline's services, for testing one component without its neighbors.
//!
//! | fake | replaces | for tests of |
//! |---|---|---|
//! | [`FakeTopics`] | the ordering groups: topics, their ordered messages, and the voters' topic calls | push, pop |
//! | [`FakeStore`] | one message store | push, pop |
//! | [`FakeEndpoint`] | the public API of one datacenter | clients |
//! | [`FakeSubscription`] | the Consume streams of one subscription | clients |
//! | [`FakeWebhooks`] | DNS and the endpoints of webhooks | pop, whole clusters |

mod endpoint;
mod store;
mod subscription;
mod topics;
mod webhooks;

pub use endpoint::FakeEndpoint;
pub use store::{AppendBehavior, FakeStore};
pub use subscription::{FakeSubscription, SubscriptionState, delivery};
pub use topics::{CHUNK_BYTES, FakeTopics};
pub use webhooks::{FakeWebhooks, WebhookCall};

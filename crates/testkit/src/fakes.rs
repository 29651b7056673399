//! Scripted peers for the tests of clients and webhooks. The services are tested against each other in `tests/cluster`.
//!
//! | fake | replaces | for tests of |
//! |---|---|---|
//! | [`FakeEndpoint`] | the public API of one datacenter | clients |
//! | [`FakeSubscription`] | the Consume streams of one subscription | clients |
//! | [`FakeWebhooks`] | DNS and the endpoints of webhooks | pop, whole clusters |

mod endpoint;
mod subscription;
mod webhooks;

pub use endpoint::FakeEndpoint;
pub use subscription::{FakeSubscription, SubscriptionState, delivery};
pub use webhooks::{FakeWebhooks, WebhookCall};

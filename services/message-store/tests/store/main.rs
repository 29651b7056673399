//! Integration tests of the message store: real stores on a simulated network and simulated disks, ordered by
//! a fake message-id service.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]
#![allow(clippy::cast_possible_truncation, clippy::cast_precision_loss, reason = "small numbers")]

mod cluster;
mod orderer;
mod reader;

mod batches;
mod catch_up;
mod chaos;
mod compacted_reads;
mod compaction;
mod conditional;
mod copies;
mod full_disk;
mod identity;
mod large;
mod load;
mod one_datacenter;
mod peers;
mod producers;
mod reading;
mod reads;
mod repair;
mod replace;
mod resize;
mod restore;
mod retention;
mod roles;
mod routes;
mod scrub;
mod storage_quotas;
mod three_datacenters;
mod times;
mod timestamps;
mod timing;
mod traces;

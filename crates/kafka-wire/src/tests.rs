use bytes::Bytes;

use crate::frame::{decode_request, decode_response, encode_request, encode_response};
use crate::messages::{
    ApiVersionsRequest, ApiVersionsResponse, FetchRequest, FetchResponse, FetchResult, ListGroupsRequest,
    MetadataRequest,
};
use crate::{AnyResponse, DecodeError, Records, Topic};

#[test]
fn flexible_versions_have_varints_and_tags() {
    let request = ListGroupsRequest { states_filter: vec!["Empty".to_owned()], ..Default::default() };
    assert_eq!(
        encode_request(4, 7, "c", &request).concat(),
        b"\0\0\0\x14\0\x10\0\x04\0\0\0\x07\0\x01c\0\x02\x06Empty\0"
    );
    let with_tag = Bytes::from_static(b"\0\x01c\x01\x09\x02ab\x02\x06Empty\0");
    assert_eq!(decode_request::<ListGroupsRequest>(4, with_tag, 1).unwrap().request, request);
    let versions = encode_response::<ApiVersionsRequest>(3, 7, &ApiVersionsResponse::default());
    assert_eq!(versions.concat(), b"\0\0\0\x0c\0\0\0\x07\0\0\x01\0\0\0\0\0");
}

#[test]
fn field_of_a_later_version_has_its_default() {
    let decoded = decode_request::<MetadataRequest>(3, Bytes::from_static(&[0xff; 6]), 0).unwrap();
    assert_eq!((decoded.request.topics, decoded.request.allow_auto_topic_creation), (None, true));
}

#[test]
fn array_lengths_are_checked_before_allocation() {
    let decode = |bytes: &'static [u8]| decode_request::<MetadataRequest>(1, bytes.into(), 1).unwrap_err();
    assert_eq!(decode(b"\0\0\x7f\xff\xff\xff"), DecodeError::Malformed("size"));
    assert_eq!(decode(b"\0\0\0\0\0\x02\0\0\0\0"), DecodeError::TooManyEntries);
}

#[test]
fn large_records_are_not_copied() {
    let batch = Bytes::from(vec![1_u8; 10_000]);
    let result = FetchResult { records: Records(vec![batch.clone()]), ..FetchResult::default() };
    let topics = vec![Topic::new("t", vec![result])];
    let response = FetchResponse { topics, ..FetchResponse::default() };
    let chunks = encode_response::<FetchRequest>(11, 7, &response);
    assert!(chunks.iter().any(|chunk| chunk.as_ptr() == batch.as_ptr()));
    assert_eq!(decode_response::<FetchRequest>(11, chunks[1..].concat().into()), Ok((7, response)));
}

#[test]
fn tagged_field_is_sent_unless_it_has_its_default() {
    let response = ApiVersionsResponse { finalized_features_epoch: 9, ..Default::default() };
    let encoded = encode_response::<ApiVersionsRequest>(3, 7, &response)[1..].concat();
    assert!(encoded.ends_with(b"\x01\x01\x08\0\0\0\0\0\0\0\x09"));
    assert_eq!(decode_response::<ApiVersionsRequest>(3, encoded.into()), Ok((7, response)));
}

#[test]
fn flexible_string_has_the_same_limit() {
    let bytes = [&b"\0\0\0\x02\x81\x80\x02"[..], &[0; 32_769]].concat();
    assert_eq!(
        decode_request::<ListGroupsRequest>(4, bytes.into(), 1),
        Err(DecodeError::Malformed("string"))
    );
}

#[test]
fn invalid_utf8_is_replaced() {
    let decoded = decode_request::<ListGroupsRequest>(0, Bytes::from_static(b"\0\x04app\xe9"), 0);
    assert_eq!(decoded.unwrap().client_id, "app\u{fffd}");
}

#[test]
fn encoded_response_gets_its_correlation_id() {
    let response = || AnyResponse::Metadata(Default::default());
    for version in [1, 12] {
        let encoded = AnyResponse::Encoded(response().into_encoded(version));
        assert_eq!(encoded.encode(version, 7).concat(), response().encode(version, 7).concat());
    }
}

//! Routes the public gRPC methods to their handlers on [`Server`].

use tokio::time::Instant;
use trunkline_ports::Router;
use trunkline_wire::v1::{push_service, topic_service};

use crate::handle::{Server, cap_deadline};
use crate::{receipt, trace};

pub(crate) fn router(server: &Server) -> Router {
    push_routes(server).merge(topic_routes(server))
}

fn push_routes(server: &Server) -> Router {
    let (a, b, c) = (server.clone(), server.clone(), server.clone());
    Router::new()
        .unary(push_service::PUSH, move |context, request| {
            let server = a.clone();
            async move { trace::with_traceparent(context.trace, server.push(request, context.deadline)).await }
        })
        .streaming(push_service::PUSH_STREAM, move |context, requests, responses| {
            let server = b.clone();
            async move {
                trace::with_traceparent(context.trace, server.push_stream(context.deadline, requests, responses)).await
            }
        })
        .unary(push_service::GET_RECEIPT, move |context, request| {
            let server = c.clone();
            async move {
                let _call = server.admission.enter()?;
                let until: Instant = cap_deadline(context.deadline);
                trace::with_traceparent(
                    context.trace,
                    receipt::get(&server.host, &server.voters, &request.receipt, until),
                )
                .await
            }
        })
}

fn topic_routes(server: &Server) -> Router {
    let (a, b, c, d, e) = (server.clone(), server.clone(), server.clone(), server.clone(), server.clone());
    Router::new()
        .unary(topic_service::LIST_TOPICS, move |context, request| {
            let server = a.clone();
            async move {
                trace::with_traceparent(context.trace, server.list_topics(request, context.deadline)).await
            }
        })
        .unary(topic_service::CREATE_TOPIC, move |context, request| {
            let server = b.clone();
            async move {
                trace::with_traceparent(context.trace, server.create_topic(request, context.deadline)).await
            }
        })
        .unary(topic_service::GET_TOPIC, move |context, request| {
            let server = c.clone();
            async move {
                trace::with_traceparent(context.trace, server.get_topic(request.topic, context.deadline))
                    .await
            }
        })
        .unary(topic_service::UPDATE_TOPIC, move |context, request| {
            let server = e.clone();
            async move {
                trace::with_traceparent(context.trace, server.update_topic(request, context.deadline)).await
            }
        })
        .unary(topic_service::DELETE_TOPIC, move |context, request| {
            let server = d.clone();
            async move {
                trace::with_traceparent(context.trace, server.delete_topic(request.topic, context.deadline))
                    .await
            }
        })
}

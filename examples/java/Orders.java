import com.google.cloud.pubsub.v1.*;
import com.google.protobuf.ByteString;
import com.google.pubsub.v1.*;
import java.util.List;
import java.util.concurrent.CountDownLatch;

public class Orders {
  public static void main(String[] args) throws Exception {
    String endpoint = args[0], topic = "projects/trunkline/topics/shop.orders";
    String subscription = "projects/trunkline/subscriptions/shop.billing";
    try (var topics = TopicAdminClient.create(TopicAdminSettings.newBuilder().setEndpoint(endpoint).build());
        var subscriptions = SubscriptionAdminClient.create(SubscriptionAdminSettings.newBuilder().setEndpoint(endpoint).build())) {
      topics.createTopic(topic);
      subscriptions.createSubscription(
          Subscription.newBuilder().setName(subscription).setTopic(topic).setEnableMessageOrdering(true).build());
    }

    var publisher = Publisher.newBuilder(topic).setEndpoint(endpoint).setEnableMessageOrdering(true).build();
    for (var step : List.of("created", "paid", "shipped")) {
      publisher.publish(PubsubMessage.newBuilder().setData(ByteString.copyFromUtf8(step)).setOrderingKey("order-1").build()).get();
    }
    publisher.shutdown();

    var remaining = new CountDownLatch(3);
    MessageReceiver receiver = (message, reply) -> {
      System.out.println(message.getMessageId() + " " + message.getData().toStringUtf8());
      reply.ack();
      remaining.countDown();
    };
    var subscriber = Subscriber.newBuilder(subscription, receiver).setEndpoint(endpoint).build();
    subscriber.startAsync().awaitRunning();
    remaining.await();
    subscriber.stopAsync().awaitTerminated();
  }
}

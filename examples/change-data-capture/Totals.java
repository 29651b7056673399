import com.fasterxml.jackson.core.JsonProcessingException;
import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.FileReader;
import java.io.UncheckedIOException;
import java.util.Properties;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.KeyValue;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.kstream.Materialized;

/**
 * Sums each customer's orders from Debezium's changes. The argument is a properties file.
 *
 * <p>A change can be processed twice after a crash. The state therefore has the amount of each order, and not a running sum.
 */
public class Totals {
    static final ObjectMapper JSON = new ObjectMapper();

    public static void main(String[] args) throws Exception {
        var settings = new Properties();
        settings.load(new FileReader(args[0]));
        settings.put("default.key.serde", Serdes.StringSerde.class);
        settings.put("default.value.serde", Serdes.StringSerde.class);

        var builder = new StreamsBuilder();
        builder.<String, String>stream("db.public.orders")
            .map(Totals::byCustomer)
            .groupByKey()
            .aggregate(() -> "{}", (customer, change, orders) -> apply(change, orders), Materialized.as("orders"))
            .toStream()
            .mapValues(orders -> sum(orders))
            .to("shop.customer-totals");

        var streams = new KafkaStreams(builder.build(), settings);
        Runtime.getRuntime().addShutdownHook(new Thread(() -> streams.close()));
        streams.start();
    }

    /** Returns the customer, and the order's ID and amount. A deletion has no amount, and neither has its tombstone. */
    static KeyValue<String, String> byCustomer(String key, String value) {
        var primaryKey = parse(key).get("payload");
        var change = JSON.createObjectNode().put("id", primaryKey.get("id").asText());
        var cents = parse(value == null ? "{}" : value).at("/payload/after/cents");
        if (cents.isNumber()) {
            change.set("cents", cents);
        }
        return KeyValue.pair(primaryKey.get("customer").asText(), change.toString());
    }

    /** Applies a change to a JSON object of amounts by order ID. */
    static String apply(String changeJson, String ordersJson) {
        var change = parse(changeJson);
        var orders = (ObjectNode) parse(ordersJson);
        if (change.has("cents")) {
            orders.set(change.get("id").asText(), change.get("cents"));
        } else {
            orders.remove(change.get("id").asText());
        }
        return orders.toString();
    }

    /** Returns null, a tombstone, for a customer without orders. */
    static String sum(String ordersJson) {
        var orders = parse(ordersJson);
        long total = 0;
        for (var cents : orders) {
            total += cents.asLong();
        }
        return orders.isEmpty() ? null : Long.toString(total);
    }

    static JsonNode parse(String text) {
        try {
            return JSON.readTree(text);
        } catch (JsonProcessingException error) {
            throw new UncheckedIOException(error);
        }
    }
}

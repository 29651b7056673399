import java.io.FileReader;
import java.util.List;
import java.util.Properties;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.KeyValue;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.kstream.Materialized;

/**
 * Books each transfer, "ID FROM TO CENTS", as two entries of a ledger, "ID ACCOUNT CENTS BALANCE". The argument is a properties file.
 *
 * <p>Nothing here detects a duplicate. The entries, the balances and the input's offsets are committed in transactions.
 */
public class Bank {
    public static void main(String[] args) throws Exception {
        var settings = new Properties();
        settings.load(new FileReader(args[0]));
        settings.put("default.key.serde", Serdes.StringSerde.class);
        settings.put("default.value.serde", Serdes.StringSerde.class);
        // A cache would forward only the last entry of each account.
        settings.put("statestore.cache.max.bytes", 0);

        var builder = new StreamsBuilder();
        builder.<String, String>stream("bank.transfers")
            .flatMap((key, transfer) -> debitAndCredit(transfer.split(" ")))
            .groupByKey()
            .aggregate(() -> "0", (account, entry, previous) -> entry + " " + (lastNumber(previous) + lastNumber(entry)), Materialized.as("accounts"))
            .toStream()
            .to("bank.ledger");

        var streams = new KafkaStreams(builder.build(), settings);
        Runtime.getRuntime().addShutdownHook(new Thread(() -> streams.close()));
        streams.start();
    }

    /** Returns the entries without their balances, by account. */
    static List<KeyValue<String, String>> debitAndCredit(String[] transfer) {
        String id = transfer[0], from = transfer[1], to = transfer[2], cents = transfer[3];
        return List.of(KeyValue.pair(from, id + " " + from + " -" + cents), KeyValue.pair(to, id + " " + to + " " + cents));
    }

    static long lastNumber(String text) {
        return Long.parseLong(text.substring(text.lastIndexOf(' ') + 1));
    }
}

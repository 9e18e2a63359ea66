import java.net.URI;
import java.nio.charset.StandardCharsets;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.serialization.StringDeserializer;

/** The billing service's predecessor on Java's client, with its default assignors and one transaction for each poll. */
public final class Billing {
    private static final String CLAIM =
            "INSERT INTO processed_messages (consumer, message_id) VALUES (?, ?) ON CONFLICT DO NOTHING";
    private static final String WRITE = "INSERT INTO effects VALUES (?, ?)";

    /** Takes the arguments of the Rust program: a version, the database's URL, the brokers, the topic and the group. */
    public static void main(String[] arguments) throws SQLException {
        URI url = URI.create(arguments[1]);
        String jdbc = "jdbc:postgresql://" + url.getHost() + ":" + url.getPort() + url.getPath();
        String[] login = (url.getUserInfo() + ":").split(":", -1);
        Map<String, Object> settings = Map.of(
                "bootstrap.servers", arguments[2],
                "group.id", arguments[4],
                "auto.offset.reset", "earliest",
                "auto.commit.interval.ms", 200,
                "session.timeout.ms", 1500,
                "heartbeat.interval.ms", 200);
        try (Connection database = DriverManager.getConnection(jdbc, login[0], login[1]);
                var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            database.setAutoCommit(false);
            consumer.subscribe(List.of(arguments[3]));
            while (true) {
                applyWithRetries(database, consumer.poll(Duration.ofMillis(100)));
            }
        }
    }

    private static void applyWithRetries(Connection database, Iterable<ConsumerRecord<String, String>> records)
            throws SQLException {
        while (true) {
            try {
                for (ConsumerRecord<String, String> record : records) {
                    String id = new String(record.headers().lastHeader("event_id").value(), StandardCharsets.UTF_8);
                    for (String handler : List.of("billing", "counters")) {
                        if (run(database, CLAIM, handler, id) == 1) {
                            run(database, WRITE, handler, id);
                        }
                    }
                }
                database.commit();
                return;
            } catch (SQLException error) {
                if (!"40P01".equals(error.getSQLState())) {
                    throw error;
                }
                database.rollback();
            }
        }
    }

    private static int run(Connection database, String sql, String handler, String id) throws SQLException {
        try (PreparedStatement statement = database.prepareStatement(sql)) {
            statement.setString(1, handler);
            statement.setString(2, id);
            return statement.executeUpdate();
        }
    }
}

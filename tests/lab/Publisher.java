import static java.nio.charset.StandardCharsets.UTF_8;

import java.time.Instant;
import java.time.temporal.ChronoUnit;
import java.util.ArrayList;
import java.util.Map;
import java.util.Random;
import java.util.UUID;
import java.util.concurrent.Future;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.clients.producer.RecordMetadata;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * Publishes deposits for random accounts at a fixed rate, then prints each one's partition, offset and send time in Unix microseconds.
 *
 * <p>Arguments: brokers, topic, messages per second, the first number, the number to stop before, accounts, amount.
 */
public class Publisher {
    private record Sent(long micros, Future<RecordMetadata> delivery) {}

    public static void main(String[] arguments) throws Exception {
        String topic = arguments[1];
        long rate = Long.parseLong(arguments[2]);
        long first = Long.parseLong(arguments[3]);
        long end = Long.parseLong(arguments[4]);
        long accounts = Long.parseLong(arguments[5]);
        // The messages of each 5 ms go in one request.
        Map<String, Object> config = Map.of("bootstrap.servers", arguments[0], "linger.ms", 1);
        var random = new Random(1);
        var sent = new ArrayList<Sent>();
        try (var producer = new KafkaProducer<>(config, new StringSerializer(), new StringSerializer())) {
            int partitions = producer.partitionsFor(topic).size();
            long started = System.nanoTime();
            for (long number = first; number < end; number++) {
                while ((System.nanoTime() - started) * rate < (number - first) * 1_000_000_000) {
                    Thread.sleep(5);
                }
                long account = random.nextLong(accounts);
                String payload = "{\"number\":" + number + ",\"account\":" + account + ",\"amount\":" + arguments[6] + "}";
                var record = new ProducerRecord<>(topic, (int) (account % partitions), Long.toString(account), payload);
                record.headers().add("event_id", UUID.randomUUID().toString().getBytes(UTF_8));
                sent.add(new Sent(ChronoUnit.MICROS.between(Instant.EPOCH, Instant.now()), producer.send(record)));
            }
        }
        var lines = new StringBuilder();
        for (Sent one : sent) {
            RecordMetadata place = one.delivery().get();
            lines.append(place.partition() + " " + place.offset() + " " + one.micros() + "\n");
        }
        System.out.print(lines);
    }
}

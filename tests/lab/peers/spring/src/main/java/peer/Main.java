package peer;

import java.io.IOException;
import java.lang.management.CompilationMXBean;
import java.lang.management.ManagementFactory;
import java.time.Duration;
import java.time.Instant;
import java.util.List;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.kafka.annotation.KafkaListener;
import org.springframework.kafka.config.KafkaListenerEndpointRegistry;
import org.springframework.kafka.listener.MessageListenerContainer;

/** Reads the topic with the listener that `--listener` names until the JIT compiler is idle, and then once more to measure it. */
@SpringBootApplication(proxyBeanMethods = false)
public class Main {
    /** The compiler shares the cores with the listener, so a pass is warm if it compiles for at most this share of its time. */
    private static final double IDLE_SHARE = 0.05;
    private static final Duration MAX_WARM_UP = Duration.ofMinutes(3);

    private final Wallet wallet;
    /** How many threads get partitions. */
    private final int readers;
    private volatile Pass pass;

    Main(Wallet wallet, @Value("${readers}") int readers) {
        this.wallet = wallet;
        this.readers = readers;
    }

    @KafkaListener(id = "record", topics = "${topic}", autoStartup = "false")
    void onRecord(ConsumerRecord<String, String> record) {
        pass.begin();
        wallet.credit(record);
        pass.finish(1);
    }

    @KafkaListener(id = "batch", topics = "${topic}", autoStartup = "false", batch = "true")
    void onBatch(List<ConsumerRecord<String, String>> records) {
        pass.begin();
        wallet.creditAll(records);
        pass.finish(records.size());
    }

    public static void main(String[] arguments) throws IOException, InterruptedException {
        ConfigurableApplicationContext context = SpringApplication.run(Main.class, arguments);
        String group = context.getEnvironment().getRequiredProperty("group");
        long records = context.getEnvironment().getRequiredProperty("until", Long.class);
        MessageListenerContainer listener = context.getBean(KafkaListenerEndpointRegistry.class)
                .getListenerContainer(context.getEnvironment().getRequiredProperty("listener"));
        Main main = context.getBean(Main.class);

        JdbcTemplate jdbc = context.getBean(JdbcTemplate.class);
        CompilationMXBean compiler = ManagementFactory.getCompilationMXBean();
        Instant deadline = Instant.now().plus(MAX_WARM_UP);
        boolean isWarm = false;
        for (int round = 0; !isWarm && Instant.now().isBefore(deadline); round++) {
            long compiled = compiler.getTotalCompilationTime();
            Duration took = main.read(listener, group + "-warm-up-" + round, records).duration();
            isWarm = compiler.getTotalCompilationTime() - compiled <= IDLE_SHARE * took.toMillis();
            listener.stop();
            List.of("TRUNCATE effects, processed_messages", "UPDATE accounts SET balance = 0", "VACUUM FULL accounts", "CHECKPOINT")
                    .forEach(jdbc::execute);
        }
        System.out.println("finished " + main.read(listener, group, records).measurements());
    }

    private Pass read(MessageListenerContainer listener, String group, long records) throws InterruptedException {
        pass = new Pass(records);
        listener.getContainerProperties().setGroupId(group);
        // The clock must not run while the threads join the group one by one.
        listener.pause();
        listener.start();
        while (listener.getAssignmentsByClientId().values().stream().filter(it -> it != null && !it.isEmpty()).count() < readers) {
            Thread.sleep(50);
        }
        listener.resume();
        return pass;
    }
}

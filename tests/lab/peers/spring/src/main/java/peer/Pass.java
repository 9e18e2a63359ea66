package peer;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.atomic.AtomicReference;

/** Measures one reading of the topic, from its first record to its last. */
final class Pass {
    private record Reading(long nanos, Duration cpu) {
        static Reading now() {
            return new Reading(System.nanoTime(), ProcessHandle.current().info().totalCpuDuration().orElseThrow());
        }
    }

    private final AtomicLong left;
    private final AtomicReference<Reading> first = new AtomicReference<>();
    private final CompletableFuture<Reading> last = new CompletableFuture<>();

    Pass(long records) {
        left = new AtomicLong(records);
    }

    void begin() {
        if (first.get() == null) {
            first.compareAndSet(null, Reading.now());
        }
    }

    void finish(int records) {
        if (left.addAndGet(-records) == 0) {
            last.complete(Reading.now());
        }
    }

    /** Waits for the last record, and returns the time since the first. */
    Duration duration() {
        return Duration.ofNanos(last.join().nanos() - first.get().nanos());
    }

    /** Waits for the last record, and returns the lab's `Measurements` as JSON. */
    String measurements() throws IOException {
        Reading end = last.join();
        String peak = Files.readAllLines(Path.of("/proc/self/status")).stream()
                .filter(line -> line.startsWith("VmHWM:"))
                .findFirst()
                .orElseThrow();
        return "{\"micros\": %d, \"consumer_cpu_ms\": %d, \"peak_kb\": %s}".formatted(
                (end.nanos() - first.get().nanos()) / 1_000,
                end.cpu().minus(first.get().cpu()).toMillis(),
                peak.replaceAll("\\D", ""));
    }
}

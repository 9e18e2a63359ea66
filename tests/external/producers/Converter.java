import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Map;
import org.apache.kafka.connect.data.Schema;
import org.apache.kafka.connect.data.SchemaBuilder;
import org.apache.kafka.connect.data.Struct;
import org.apache.kafka.connect.json.JsonConverter;

/** Writes one deposit in each form that Kafka Connect's JsonConverter gives it. */
public class Converter {
    public static void main(String[] arguments) throws Exception {
        Schema schema = SchemaBuilder.struct()
            .field("note", Schema.STRING_SCHEMA)
            .field("id", Schema.STRING_SCHEMA)
            .field("amount", Schema.INT64_SCHEMA)
            .build();
        Struct deposit = new Struct(schema).put("note", "caf\u00e9").put("id", "e1").put("amount", 9007199254740993L);
        String text = "{\"id\": \"e1\", \"note\": \"caf\u00e9\", \"amount\": 9007199254740993}";
        write("connect", true, schema, deposit);
        write("connect_bare", false, schema, deposit);
        write("connect_string", true, Schema.STRING_SCHEMA, text);
        write("connect_schemaless_string", true, null, text);
        write("connect_bare_string", false, Schema.STRING_SCHEMA, text);
    }

    static void write(String name, boolean schemas, Schema schema, Object value) throws Exception {
        JsonConverter converter = new JsonConverter();
        converter.configure(Map.of("schemas.enable", schemas), false);
        Files.write(Path.of("samples", name + ".bin"), converter.fromConnectData("deposits", schema, value));
    }
}

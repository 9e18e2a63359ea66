import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.ByteArrayOutputStream;
import java.io.File;
import java.util.Base64;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import org.apache.avro.Schema;
import org.apache.avro.generic.GenericDatumReader;
import org.apache.avro.generic.GenericDatumWriter;
import org.apache.avro.io.DecoderFactory;
import org.apache.avro.io.EncoderFactory;

/** Writes data that Java's Avro reads although the specification, or a stricter library, rejects it. */
public class LenientAvro {
    static final Map<String, List<String>> SAMPLES = new LinkedHashMap<>();

    public static void main(String[] arguments) throws Exception {
        add("namespace", """
            {'type': 'record', 'name': 'Envelope', 'namespace': 'shop-db.public.orders', 'fields': [
              {'name': 'before', 'type': ['null', {'type': 'record', 'name': 'Value', 'fields': [
                {'name': 'id', 'type': 'int'}]}]},
              {'name': 'after', 'type': ['null', 'Value']}]}""",
            "{'before': null, 'after': {'shop-db.public.orders.Value': {'id': 7}}}");
        add("names", """
            {'type': 'record', 'name': '2024 Gr\u00f6\u00dfe', 'namespace': 'a..b$', 'aliases': ['old-name'], 'fields': [
              {'name': 'order-id', 'type': 'int', 'aliases': ['a b']},
              {'name': 'order_id', 'type': 'int'},
              {'name': '_x_order_2d_id', 'type': {'type': 'map', 'values': 'int'}},
              {'name': '1st.\u00e9tat', 'type': {'type': 'enum', 'name': 'State', 'symbols': ['NEW', 'in-progress']}}]}""",
            "{'order-id': 1, 'order_id': 2, '_x_order_2d_id': {'_x_a': 3}, '1st.\u00e9tat': 'in-progress'}");
        add("uuids", """
            {'type': 'record', 'name': 'Ids', 'fields': [
              {'name': 'texts', 'type': {'type': 'array', 'items': ['null', {'type': 'string', 'logicalType': 'uuid'}]}},
              {'name': 'bytes', 'type': {'type': 'array', 'items': {'type': 'bytes', 'logicalType': 'uuid'}}},
              {'name': 'fixed', 'type': {'type': 'fixed', 'name': 'Id', 'size': 16, 'logicalType': 'uuid'}},
              {'name': 'again', 'type': 'Id'}]}""", """
            {'texts': [{'string': ''}, {'string': 'N/A'}, {'string': '6BA7B8109DAD11D180B400C04FD430C8'}],
             'bytes': ['abc', '0123456789abcdef'], 'fixed': '0123456789abcdef', 'again': '0123456789abcdef'}""");
        add("null_namespace", """
            {'type': 'error', 'name': 'bank.Failure', 'doc': 1, 'fields': [
              {'name': 'first', 'type': {'type': 'record', 'name': 'Code', 'namespace': '', 'fields': [
                {'name': 'value', 'type': {'type': 'int', 'logicalType': 5}}]}},
              {'name': 'second', 'type': {'type': 'array', 'items': 'Code', 'logicalType': 'decimal'}}]}""",
            "{'first': {'value': 1}, 'second': [{'value': 2}]}");
        new ObjectMapper().writerWithDefaultPrettyPrinter().writeValue(new File("samples/avro_java.json"), SAMPLES);
    }

    /** Records the schema and its datum in Base64, after checking that Java reads the datum back. */
    static void add(String name, String definition, String json) throws Exception {
        String text = new ObjectMapper().readTree(definition.replace('\'', '"')).toString();
        Schema schema = new Schema.Parser().setValidate(false).parse(text);
        GenericDatumReader<Object> reader = new GenericDatumReader<>(schema);
        Object value = reader.read(null, DecoderFactory.get().jsonDecoder(schema, json.replace('\'', '"')));
        ByteArrayOutputStream datum = new ByteArrayOutputStream();
        new GenericDatumWriter<>(schema).write(value, EncoderFactory.get().directBinaryEncoder(datum, null));
        if (!value.equals(reader.read(null, DecoderFactory.get().binaryDecoder(datum.toByteArray(), null)))) {
            throw new IllegalStateException(name + " was not read back");
        }
        SAMPLES.put(name, List.of(text, Base64.getEncoder().encodeToString(datum.toByteArray())));
    }
}

use handstamp_macros::consumers;

fn main() {
    drop(consumers!["deposits" => credit]);
}
